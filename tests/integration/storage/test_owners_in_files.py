"""After a restart the files still know each block's tenant, and whether it is persistent."""

from __future__ import annotations

from itertools import compress
from pathlib import Path

import pytest

import host_driver
from host_driver import Namespace, SyncDpu
from kvlane_tools.command_line.status import fetch_report, overview
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import keys_of
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

BLOCK = b"a secret" * 4000
ENGINE = "team-b/vllm Qwen/Qwen3-8B rank 0"


def options_in(folder: Path) -> tuple[str, ...]:
    (files := folder / "files").mkdir()
    memory = "--capacity=1MiB", "--block-bytes=32KiB"
    return *memory, f"--nvme={files}", "--nvme-capacity=8MiB", "--nvme-segment=512KiB"


def host(agent: AgentProcess, name: str) -> SyncDpu:
    return host_driver.connect_sync(agent.control, namespace=Namespace(name=name))


def flood(agent: AgentProcess, name: str) -> None:
    with host(agent, name) as dpu:
        for number in range(100, 140):
            dpu.store(keys_of(number, 16), [BLOCK] * 16)
        assert dpu.stats().device_counters["nvme_evicted"] > 100


def test_a_share_protects_the_blocks_of_an_earlier_start(tmp_path: Path) -> None:
    """The share comes only with the second start, and the whole entry stands under tenants."""
    common, keys = (*options_in(tmp_path), *KeyPlace(tmp_path).agent_options), keys_of(1, 40)
    entry = f"--set=tenants.team-b={{pipeline: {AES}, weight: 2"
    with AgentProcess(*common, entry + "}") as agent, host(agent, ENGINE) as dpu:
        assert dpu.store(keys, [BLOCK] * 40).ok.all()
        wait_until(lambda: dpu.stats().device_counters["nvme_blocks"] == 40)
    assert not any(b"a secret" in path.read_bytes() for path in (tmp_path / "files").iterdir())
    with AgentProcess(*common, entry + ", share: 0.5}") as agent, host(agent, ENGINE) as dpu:
        lines = dict(overview(fetch_report(agent.control, "")))
        shares = "0 B of its 512 KiB in memory, 1.2 MiB of its 4.0 MiB in nvme"
        assert lines["tenant"] == f"team-b: {shares}; {AES}"
        flood(agent, "team-a")
        into = [bytearray(len(BLOCK)) for _ in keys]
        assert dpu.retrieve(keys, into).ok.all()
        assert into == [BLOCK] * 40


def test_a_start_with_less_capacity_keeps_a_share(tmp_path: Path) -> None:
    common, keys = (*options_in(tmp_path), "--set=tenants.team-b={share: 0.5}"), keys_of(1, 40)
    with AgentProcess(*common, "--nvme-capacity=32MiB") as agent:
        with host(agent, "team-a") as dpu:
            assert dpu.store(keys_of(2, 300), [BLOCK] * 300).ok.all()
        with host(agent, ENGINE) as dpu:
            assert dpu.store(keys, [BLOCK] * 40).ok.all()
            wait_until(lambda: dpu.stats().device_counters["nvme_blocks"] == 340)
    with AgentProcess(*common) as agent, host(agent, ENGINE) as dpu:
        assert dpu.stats().device_counters["nvme_blocks"] == 256
        assert dpu.exist(keys).all()


@pytest.mark.parametrize("policy", ["lru", "reuse"])
def test_full_files_evict_no_persistent_block(tmp_path: Path, policy: str) -> None:
    common = *options_in(tmp_path), f"--set=nvme.policy={policy}"
    at_once, later, never = (list(map(bytes, keys_of(seed, 10))) for seed in range(3))
    with AgentProcess(*common) as agent, host(agent, "a") as dpu:
        assert dpu.store([*later, *never], [BLOCK] * 20).ok.all()
        wait_until(lambda: dpu.stats().device_counters["nvme_blocks"] == 20)
        assert dpu.store([*at_once, *later], [BLOCK] * 20, persistent=True).ok.all()
        assert dpu.stats().device_counters["nvme_demoted"] == 30, "no block is written twice"
        agent.process.kill()
        agent.process.wait()
    with AgentProcess(*common) as agent, host(agent, "a") as dpu:
        flood(agent, "a")
        assert dpu.exist([*at_once, *later]).all()
        assert policy != "lru" or not dpu.exist(never).any()
        assert dpu.stats().device_counters["nvme_evicted_persistent"] == 0


@pytest.mark.parametrize("compression", ["none", "zstd"])
def test_files_full_of_persistent_blocks_take_cache(tmp_path: Path, compression: str) -> None:
    options = *options_in(tmp_path), f"--set=nvme.compression={compression}"
    keys, kept = list(map(bytes, keys_of(7, 600))), []
    with AgentProcess(*options) as agent, host(agent, "a") as dpu:
        for first in range(0, len(keys), 8):
            some = keys[first : first + 8]
            kept += compress(some, dpu.store(some, [BLOCK] * 8, persistent=True).ok)
        assert 0 < len(kept) < len(keys)
        for number in range(100, 200):  # one long STORE would outwait its limit on a busy disk
            assert dpu.store(keys_of(number, 15), [BLOCK] * 15).ok.all()
        assert dpu.exist(kept).all()
