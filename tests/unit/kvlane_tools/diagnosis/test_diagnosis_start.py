"""`doctor --config` names all that would stop an agent, and leaves its files alone."""

from __future__ import annotations

import json
import socket
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner

from dpu_agent.config import AgentConfig
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.needed_keys import NeededKeys
from dpu_agent.security.audit import AuditLog
from dpu_agent.security.audit_keys import make_key_pair
from dpu_agent.security.cluster_key_file import add_key
from dpu_agent.segments.requests import Record
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.ssd.nvme import log_config_of
from kvlane.base.settings.config import load_mapping
from kvlane.control.tls import make_certificates
from kvlane_tools.command_line.main import main
from kvlane_tools.command_line.overrides import add_settings
from tests.support.agent.certificates import authority, contents, leaf, write_directory
from tests.support.agent.secured_agent import POLICY

SETTINGS = """{
"control": {"listen": "127.0.0.1:0"},
"security": {"tls_directory": "tls/agent", "policy_file": "policy.yaml"},
"offload": {"master_key_file": "master.key", "key_directory": "keys"},
"cluster": {"listen": "127.0.0.1:0", "key_file": "cluster.keys"},
"audit": {"file": "log/audit.log", "signing_key_file": "audit.key"},
"state": {"directory": "state/of/agent"},
"nvme": {"directories": "a:b", "capacity_bytes": "64MiB", "segment_bytes": "4MiB"},
"store": {"capacity_bytes": "1MiB", "block_bytes": "64KiB"}
}"""
OPEN_NVME = "nvmeof.allow_unauthenticated=true"
WITHOUT_TLS = "security.tls_directory='' security.policy_file=''"
START_CHECKS = {"TLS", "policy", "audit key", "audit log", "keys", "cluster keys", "profile"}


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def _used_files() -> None:
    """The files of an agent that has run."""
    config = load_mapping(AgentConfig, json.loads(SETTINGS))
    for name in "a", "b", "log", "empty":
        Path(name).mkdir()
    make_certificates("tls", ["127.0.0.1"], ["ann"])
    Path("policy.yaml").write_text(POLICY)
    Path("log/members.json").write_text("[")
    for name in "audit.key", "other.key":
        make_key_pair(Path(name))
    add_key(Path("cluster.keys"))
    KeyDirectory(config.offload).prepare(may_create_master=True)
    AuditLog(config.audit).close()
    with closing(SegmentLog.open(log_config_of(config.nvme, config.store.block_bytes))) as log:
        block = np.zeros(4096, np.uint8)
        log.wait(log.append([Record(bytes(32), block.ctypes.data, block.nbytes, 0)], durable=True))


def files() -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in Path().rglob("*")}


def findings(*changes: str, level: str = "problem") -> dict[str, str]:
    add_settings(settings := json.loads(SETTINGS), changes)
    Path("agent.yaml").write_text(json.dumps(settings))
    before = files()
    result = CliRunner().invoke(main, ["doctor", "--config=agent.yaml", "--json"])
    assert files() == before
    found: Any = json.loads(result.stdout)
    assert result.exit_code == any(each["level"] == "problem" for each in found)
    assert all(each["remedy"] for each in found if each["level"] != "ok")
    return {each["check"]: each["found"] for each in found if each["level"] == level}


def test_all_missing_files_are_named_at_once() -> None:
    assert findings("offload.profile=bluefeld-3").keys() == {*START_CHECKS, "nvme"}


@pytest.mark.slow
@pytest.mark.usefixtures("_used_files")
@pytest.mark.parametrize(
    ("changes", "check", "cause"),
    [
        ("security.tls_directory=tls/ann", "TLS", "no agent"),
        ("security.policy_file=audit.key.pub", "policy", "line 1"),
        ("audit.signing_key_file=other.key", "audit log", "not signed by"),
        ("audit.file=policy.yaml", "audit log", "no audit log"),
        ("audit.file=log", "audit log", "no writable file"),
        ("offload.master_key_file=cluster.keys", "keys", "wrong master key"),
        ("offload.key_directory=policy.yaml/keys", "keys", "no writable folder"),
        ("state.directory=policy.yaml", "state", "no writable folder"),
        ("state.directory=log", "members", "members.json is"),
        ("nvme.directories=a:empty", "nvme log", "only 1 are here"),
        ("nvme.segment_bytes=8MiB", "nvme log", "made with segment_bytes 4194304"),
        ("nvme.capacity_bytes=4MiB", "nvme log", "segment_bytes"),
        ('cluster.shared.quotas.ann={"share":0.5}', "quotas", "no tenant"),
        ("cluster.device_options.pcap=file", "cluster NIC", "needs two"),
        ("cluster.device_options.lisen=1", "cluster NIC", "lisen"),
        ("metrics.listen=192.0.2.1:0", "address", "metrics.listen"),
        ("device.options.listen=192.0.2.1:0", "address", "device.options.listen"),
        ("control.listen=127.0.0.1:1 metrics.listen=0.0.0.0:1", "address", "both have port 1"),
        ("cluster.listen=127.0.0.1:1 device.options.listen=127.0.0.1:1", "address", "both have"),
        (
            f"{OPEN_NVME} nvmeof.listen=tcp://127.0.0.1:1,tcp://0.0.0.0:1",
            "address",
            "both have port 1",
        ),
        (
            f"{OPEN_NVME} nvmeof.listen=tcp://127.0.0.1:1 metrics.listen=127.0.0.1:1",
            "address",
            "both have",
        ),
        (f"{WITHOUT_TLS} events.endpoint=tcp://*:0", "callers", "no setting says whom to serve"),
        ("security.trusted_users=no-such-user", "callers", "no such user"),
        ("device.options.pcap=absent/file", "capture", "is missing"),
        ("device.options.link=raw device.options.interface=absent", "raw link", "no interface"),
        ("device.verbs=pyverbs", "data path", "cannot encrypt"),
        ("hbm.capacity_bytes=1MiB hbm.memory=cuda", "hbm", "GPU memory"),
    ],
)
def test_a_cause_that_stops_the_agent_is_a_problem(changes: str, check: str, cause: str) -> None:
    assert cause in findings(*changes.split())[check]


@pytest.mark.slow
@pytest.mark.usefixtures("_used_files")
def test_a_changed_segment_size_with_parity_names_the_setting_that_fits() -> None:
    striped = "nvme.directories=x:y:z", "nvme.parity=1"
    add_settings(settings := json.loads(SETTINGS), striped)
    config = load_mapping(AgentConfig, settings)
    for name in "xyz":
        Path(name).mkdir()
    with closing(SegmentLog.open(log_config_of(config.nvme, config.store.block_bytes))) as log:
        block = np.zeros(4096, np.uint8)
        log.wait(log.append([Record(bytes(32), block.ctypes.data, block.nbytes, 0)], durable=True))
    assert "nvme log" not in findings(*striped)
    assert "segment_bytes 4194304" in findings(*striped, "nvme.segment_bytes=8MiB")["nvme log"]


@pytest.mark.slow
@pytest.mark.usefixtures("_used_files")
def test_an_empty_key_directory_is_a_problem_if_blocks_need_keys() -> None:
    assert "has no keys" in findings("offload.key_directory=empty", level="warning")["stored keys"]
    NeededKeys("a:b").add({"ann": [bytes(8)]})
    assert "has no keys" in findings("offload.key_directory=empty")["stored keys"]


@pytest.mark.usefixtures("_used_files")
def test_a_damaged_journal_of_deletions_is_a_problem() -> None:
    Path("a/deletions.journal").write_text("damaged")
    assert "deletions.journal is" in findings()["deletions"]


@pytest.mark.slow
@pytest.mark.usefixtures("_used_files")
def test_usable_files_pass_also_beside_their_agent() -> None:
    assert findings("events.endpoint=tcp://127.0.0.1:*", "device.options.pcap=policy.yaml") == {}
    with socket.create_server(("127.0.0.1", 0)) as running:
        listen = f"control.listen=127.0.0.1:{running.getsockname()[1]}"
        assert "in use" in findings(listen, level="warning")["address"]
    write_directory(Path("tls/agent"), contents([root := authority(days=(-99, 1))], leaf(root)))
    assert "expires at" in findings(level="warning")["TLS"]


@pytest.mark.usefixtures("_used_files")
def test_a_port_without_tls_that_serves_no_other_machine_is_a_warning() -> None:
    opened = "control.listen=0.0.0.0:0", "metrics.listen=0.0.0.0:0"
    assert findings(*opened, level="warning")["callers"].startswith("metrics.listen has no TLS")
    named = findings(*opened, "security.trusted_networks=192.0.2.0/24", level="warning")
    assert "callers" not in named


def test_missing_tls_and_missing_extras_are_problems(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "zmq", None)
    found = findings(
        "security.tls_directory=''",
        "security.policy_file=''",
        "security.require_tls=true",
        "control.listen=0.0.0.0:0",
        "events.endpoint=ipc://events",
    )
    assert "require_tls" in found["callers"]
    assert found["events"] == "zmq is missing"
