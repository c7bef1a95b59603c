"""Small uses of kvlane, one for each set of kernels: ``python -m tests.warm.programs NAME ...``."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import host_driver
from dpu_agent.cache.policy.registry import LEARNING, make_policy
from emulator.link._psp_kernels import EVP_OPEN, EVP_SEAL, GCRYPT
from emulator.link.psp import PspLayer
from host_driver import DriverConfig
from kvlane.codecs.run import warm_up
from kvlane.codecs.steps import Step
from kvlane_tools.nvme_host import NvmeHost
from tests.support.agent_process import AgentProcess
from tests.support.cluster import clusters
from tests.support.driver.driver_calls import chain, payload
from tests.support.offload import codec_tables
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

BLOCK_BYTES, BLOCKS = 65536, 16


def serve(link: str, *options: str) -> None:
    """Use every command of an agent with these options, on more blocks than it has slots."""
    sizes = ("--capacity=2MiB", f"--block-bytes={BLOCK_BYTES}", "--workers=2")
    if link == "pcie":
        options += ("--channels=2",)
    config = DriverConfig(
        device_options={"link": link}, verify_checksums=True, operation_timeout_ms=300_000
    )
    with AgentProcess(f"--link={link}", *sizes, *options, environment=os.environ) as agent:
        with host_driver.connect_sync(agent.control, config=config) as dpu:
            keys = chain(dpu, 5 * BLOCKS)
            for first in range(0, len(keys), BLOCKS):
                dpu.store(keys[first : first + BLOCKS], payload(BLOCKS, BLOCK_BYTES))
            own = dpu.alloc(BLOCKS * BLOCK_BYTES).reshape(BLOCKS, BLOCK_BYTES)
            dpu.match(keys)
            dpu.exist(keys)
            dpu.retrieve(keys[:BLOCKS], own)
            dpu.retrieve(keys[-BLOCKS:], own)
            dpu.free(own)
            dpu.delete(keys[:BLOCKS])
            converse(dpu)
            dpu.stats()
        assert agent.end()[0] == 0


def converse(dpu: host_driver.SyncDpu) -> None:
    """Use every call of a conversation, with a join and a window."""
    chat = dpu.conversation("chat", window_tokens=16)
    chat.hold(600)
    for count in (5, 1000):
        chat.append(range(count), payload(count, 64))
        chat.commit()
    chat.read()
    chat.prefetch()
    chat.drop()


def restart(link: str, *options: str) -> None:
    """Serve twice, so that the second agent opens the first one's files."""
    for _ in range(2):
        serve(link, *options)


def idle(*options: str) -> None:
    """Store a block, and wait until the idle agent has written it to its files."""
    config = DriverConfig(device_options={"link": "pcie"}, operation_timeout_ms=300_000)
    sizes = ("--capacity=2MiB", f"--block-bytes={BLOCK_BYTES}")
    with AgentProcess("--link=pcie", *sizes, *options, environment=os.environ) as agent:
        with host_driver.connect_sync(agent.control, config=config) as dpu:
            dpu.store(chain(dpu, 1), payload(1, BLOCK_BYTES))
            wait_until(lambda: dpu.stats().device_counters["nvme_blocks"] == 1)
        assert agent.end()[0] == 0


def cluster() -> None:
    """Look up, fetch, delete and hand over between two agents, however long kernels compile."""
    with clusters.cluster_of(2, "--set=cluster.network=wan") as both:
        first, second = both.agents
        config = DriverConfig(operation_timeout_ms=300_000)
        with clusters.host_of(first) as dpu:
            clusters.store(dpu, keys := clusters.keys_of(0, 8))
        both.settle()
        with host_driver.connect_sync(second.control, config=config) as dpu:
            assert dpu.match(keys) == len(keys)
            assert all(clusters.retrieved(dpu, keys[:4]))
            assert all(clusters.retrieved(dpu, keys[:6]))
            dpu.delete(keys[:2])
        clusters.command(first, "drain")
    with (
        TemporaryDirectory() as folder,
        clusters.cluster_of(1, "--set=cluster.network=wan") as both,
    ):
        reader, holder = both.agents[0], both.add(*clusters.files_in(Path(folder)))
        with clusters.host_of(holder) as dpu:
            for seed in range(5):
                clusters.store(dpu, clusters.keys_of(seed, clusters.SLOTS // 2), persistent=True)
        both.settle()
        with host_driver.connect_sync(reader.control, config=config) as dpu:
            # Wants begin when the route is open. These blocks are all in the holder's files.
            for key in clusters.keys_of(0, clusters.SLOTS // 2):
                assert all(clusters.retrieved(dpu, key[None]))
                both.settle()
                if reader.figures()["wants_total"] > 1:
                    break


def offload() -> None:
    """Quantise, which is the only step of a job with a kernel."""
    warm_up([Step("int8")])


def codec() -> None:
    """Store blocks with a calibrated step, have them recoded, and read them."""
    with TemporaryDirectory() as folder:
        options = codec_tables.tables_in(Path(folder), codec_tables.tables_of()), "--capacity=8MiB"
        cold = "--set=tenants.chat={cold_step: strong, cold_after_s: 1}"
        terms = codec_tables.coded("fast", operation_timeout_ms=300_000)
        with (
            AgentProcess(*options, cold, environment=os.environ) as agent,
            host_driver.connect_sync(agent.control, **terms) as dpu,
        ):
            blocks, positions = codec_tables.blocks_of(0, 2)
            dpu.store(keys := chain(dpu, 2), blocks, positions=positions)
            wait_until(lambda: dpu.stats().device_counters.get("offload_recoded_blocks") == 2)
            assert dpu.retrieve(keys, blocks).ok.all()


def nvmeof(transport: str) -> None:
    """Use an NVMe namespace."""
    options = (f"--nvmeof={transport}://127.0.0.1:0", "--capacity=2MiB")
    with AgentProcess(*options, environment=os.environ) as agent:
        with NvmeHost(agent.nvmeof[0]) as host:
            host.store(b"key", b"value")
            assert (host.retrieve(b"key")[1], host.list_keys()) == (5, [b"key"])
        assert agent.end()[0] == 0


def encryption() -> None:
    """Store and retrieve encrypted blocks, which starts a lane's cipher threads."""
    with TemporaryDirectory() as folder:
        serve("pcie", *KeyPlace(Path(folder)).agent_options, f"--set=offload.pipeline={AES}")


def psp() -> None:
    """Make a PSP layer, and load the kernels of both C libraries."""
    assert all(each.address for each in (EVP_OPEN, EVP_SEAL, GCRYPT))
    PspLayer(1024, time.monotonic_ns)


def policy(name: str) -> None:
    """Make an eviction policy, and another from its saved state."""
    made = make_policy(name, 64)
    if name in LEARNING:
        LEARNING[name](64, 64, made.learnt())


if __name__ == "__main__":
    programs = {
        each.__name__: each
        for each in (serve, restart, idle, cluster, offload, codec, nvmeof, encryption, psp, policy)
    }
    programs[sys.argv[1]](*sys.argv[2:])
