"""The formula for peak and locked memory, and how the start and doctor judge it."""

import errno
import resource
from contextlib import nullcontext

import pytest

from dpu_agent.base.locked_memory import lock_limit_bytes
from dpu_agent.config import AgentConfig
from dpu_agent.core import agent_memory
from dpu_agent.core.agent_memory import (
    lanes_for,
    locked_memory,
    locking_store,
    memory_causes,
    peak_memory,
    unplanned_offload_bytes,
    warn_of_peak,
)
from kvlane.base.settings.config import load_mapping
from kvlane.errors import ConfigError, VerbsError
from kvlane.limits import MAX_WORKERS
from kvlane.transport.hardware.failures import REGISTERING
from kvlane_tools.diagnosis.checkup import examine
from kvlane_tools.diagnosis.findings import ExaminedMachine

MIB, GIB = 1 << 20, 1 << 30
MEMBER = {"listen": "127.0.0.1:0", "key_file": "keys"}
NAMESPACES = {"a": {"hosts": ["any"]}}
ALL_USERS = "0 0 4294967295"


def config_of(**sections):
    return load_mapping(AgentConfig, sections, "the test")


def on_rdma(device="", **sections):
    return config_of(device={"verbs": "ibverbs", "options": {"device": device}}, **sections)


def limit_to(nbytes, monkeypatch):
    real = resource.getrlimit
    limits = {resource.RLIMIT_MEMLOCK: (nbytes, nbytes)}
    monkeypatch.setattr(resource, "getrlimit", lambda kind: limits.get(kind) or real(kind))


def lay_out(root, capabilities, users):
    (root / "proc/self").mkdir(parents=True)
    (root / "proc/self/status").write_text(f"CapBnd:\t4000\nCapEff:\t{capabilities}\n")
    (root / "proc/self/uid_map").write_text(users)
    return root


def test_the_default_is_a_lane_for_two_processors_within_bounds():
    assert [*map(lanes_for, (1, 5, 1000))] == [1, 2, MAX_WORKERS]


@pytest.mark.parametrize(
    ("part", "sections"),
    [
        ("store_bytes", {"store": {"policy": "reuse"}}),
        ("store_bytes", {"tenants": {"a": {"share": 0.5}}}),
        ("store_bytes", {"hbm": {"capacity_bytes": "1GiB"}}),
        ("ssd_index_bytes", {"nvme": {"directories": "/nowhere"}}),
        ("lanes_bytes", {"nvmeof": {"listen": ["tcp://127.0.0.1:0"], "namespaces": NAMESPACES}}),
        ("sessions_bytes", {"sessions": {"max_queue_depth": 128}}),
        ("sessions_bytes", {"cluster": MEMBER}),
        ("offload_bytes", {"tenants": {"a": {"pipeline": "zstd"}}}),
    ],
)
def test_a_setting_raises_its_part(part, sections):
    usual, changed = peak_memory(AgentConfig(), 2), peak_memory(config_of(**sections), 2)
    assert getattr(changed, part) > getattr(usual, part)
    assert changed.total_bytes > usual.total_bytes


def test_offload_counts_once_whether_it_is_planned_or_not():
    planned = config_of(offload={"pipeline": "zstd"})
    assert unplanned_offload_bytes(planned, 2) == 0
    assert unplanned_offload_bytes(AgentConfig(), 2) == peak_memory(planned, 2).offload_bytes


def test_the_store_is_locked_for_each_port_and_a_member_but_not_for_each_lane():
    assert locked_memory(AgentConfig(), 8).total_bytes == 0
    store = {"capacity_bytes": "100GiB"}
    for config, at_start, in_all in (
        (on_rdma(store=store), 1, 1),
        (on_rdma("a,b", store=store), 2, 2),
        (on_rdma("a,b", store=store, cluster=MEMBER), 2, 3),
        (on_rdma(hbm=store | {"memory": "cuda"}), 0, 0),
    ):
        locked = locked_memory(config, 8)
        assert locked.store_bytes == at_start * 100 * GIB
        assert GIB < locked.total_bytes - in_all * 100 * GIB < 3 * GIB


def test_too_little_for_the_peak_is_only_a_warning(caplog):
    for left_bytes in 4 * GIB, None:
        warn_of_peak(AgentConfig(), 2, left_bytes)
    assert not caplog.text
    assert memory_causes(AgentConfig(), 2, GIB) == {}
    warn_of_peak(AgentConfig(), 2, GIB)
    assert "needs up to 3.0 GiB (base" in caplog.text


@pytest.mark.parametrize(
    ("capabilities", "users", "limit"),
    [("0", ALL_USERS, MIB), ("4000", ALL_USERS, None), ("4000", "0 1000 1", MIB)],
)
def test_only_an_effective_capability_of_the_machine_lifts_the_limit(
    capabilities, users, limit, tmp_path, monkeypatch
):
    limit_to(MIB, monkeypatch)
    assert lock_limit_bytes(lay_out(tmp_path, capabilities, users)) == limit


@pytest.mark.parametrize(
    ("limit", "code", "raised"),
    [
        *(
            (8 * MIB, code, ConfigError if "MEMLOCK" in hint else VerbsError)
            for code, hint in REGISTERING.hints.items()
        ),
        (None, errno.ENOMEM, VerbsError),
        (8 * MIB, 0, None),
    ],
)
def test_the_start_names_the_figure_only_if_the_device_refuses_for_the_limit(
    limit, code, raised, monkeypatch, caplog
):
    monkeypatch.setattr(agent_memory, "lock_limit_bytes", lambda: limit)
    text = r"is 8.* MiB, but RDMA locks 1.* GiB for the store" if raised is ConfigError else None
    ending = pytest.raises(raised, match=text) if raised else nullcontext()
    with ending, locking_store(on_rdma(), 2):
        if code:
            raise REGISTERING.errors.get(code, VerbsError)("registering has failed")
    assert not caplog.text


def test_a_limit_that_holds_the_store_alone_is_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(agent_memory, "lock_limit_bytes", lambda: GIB + MIB)
    with locking_store(on_rdma(), 2):
        pass
    assert "sessions may be refused" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "limit", "capabilities", "is_emulated", "level"),
    [
        (AgentConfig(), 0, "0", False, "ok"),
        (on_rdma(), 8 * MIB, "0", False, "problem"),
        (on_rdma(), 8 * MIB, "4000", False, "ok"),
        (on_rdma(), 8 * MIB, "0", True, "note"),
        (on_rdma(), GIB + MIB, "0", False, "warning"),
        (on_rdma(data={"workers": 8}), 3 * GIB, "0", False, "ok"),
        (on_rdma("a,b"), GIB + 512 * MIB, "0", False, "problem"),
    ],
)
def test_doctor_judges_the_limit(
    config, limit, capabilities, is_emulated, level, tmp_path, monkeypatch
):
    limit_to(limit, monkeypatch)
    (device := tmp_path / "sys/class/infiniband/a").mkdir(parents=True)
    (device / "hca_type").write_text("kvlane\n" if is_emulated else "MT4129\n")
    machine = ExaminedMachine(config, lay_out(tmp_path, capabilities, ALL_USERS), lambda *_: "")
    assert [each.level for each in examine(machine) if each.check == "memlock"] == [level]
