"""Runs on aarch64: agent, driver and emulator, alone and with a peer of the build machine."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

import host_driver
from dpu_agent.cache.policy.registry import POLICIES, make_policy
from dpu_agent.cache.store import BlockStore
from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from host_driver import Step
from kvlane.codecs.steps import CALIBRATED
from kvlane.kernels.jit import shipped
from kvlane.transport.verbs.enums import QpType
from kvlane_tools.ports import reserved_port
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import disks
from tests.support.cluster.clusters import keys_of
from tests.support.offload.codec_tables import (
    as_floats,
    blocks_of,
    coded,
    read,
    tables_in,
    tables_of,
)
from tests.support.plugins.compiled_ahead import LAZY_VARIABLE
from tests.support.rdma.verbs_backends import CONTRACT_MISTAKES
from tests.support.roce.mkey_workload import SHAPES, MkeyWorkload
from tests.support.waiting import wait_until

SMALL = ("--capacity=1MiB", "--block-bytes=64KiB")
PATIENT = {"control_timeout_ms": 60_000, "verify_checksums": True}
CONTRACT = "tests/unit/kvlane/transport/verbs/test_verbs_contract.py"
KEYS = keys_of(1, 64)
NUMBERS = np.random.default_rng(1).normal(size=(len(KEYS), 16384)).astype(np.float16)
STEPS = [Step(name) for name in ("zstd", "lz4", "deflate", "crc32c", "sha256")]
STEPS += [Step(name, dtype="float16") for name in ("fp8-e4m3", "fp8-e5m2", "int8", "int4")]
STEPS += [Step("aes-256-gcm", key=bytes(32), nonce=bytes(12))]


@contextmanager
def served(
    *options: str, native: bool = False, link: str = "udp", **terms: Any
) -> Iterator[host_driver.SyncDpu]:
    python = os.environ["NATIVE_PYTHON"] if native else sys.executable
    tuning = {"NUMBA_CPU_NAME": "x86-64-v3", "NUMBA_CPU_FEATURES": ""} if native else {}
    config = host_driver.DriverConfig(device_options={"link": link}, **PATIENT)
    agent = AgentProcess(*SMALL, f"--link={link}", *options, environment=tuning)
    with patch.object(sys, "executable", python), agent:
        with host_driver.connect_sync(agent.control, **{"config": config} | terms) as dpu:
            yield dpu
        assert agent.end()[0] == 0


def store(dpu: host_driver.SyncDpu, rows: range) -> None:
    for row in rows:
        assert dpu.store(KEYS[row : row + 1], [NUMBERS[row]]).ok.all()


def assert_there(dpu: host_driver.SyncDpu, count: int) -> None:
    into = dpu.alloc(NUMBERS[0].nbytes)
    assert dpu.match(KEYS) == count
    for row in range(count):
        assert dpu.retrieve(KEYS[row : row + 1], [into]).ok.all()
        assert into.tobytes() == NUMBERS[row].tobytes()


def test_the_wheel_has_kernels_for_this_processor() -> None:
    assert (platform.machine(), shipped.misfit()) == ("aarch64", "")
    assert shipped.folder().name == os.environ["WANTED_FOLDER"]
    assert any(shipped.folder().glob("*.kernel"))


def test_blocks_cross_the_pcie_link() -> None:
    with served("--policy=reuse", link="pcie") as dpu:
        store(dpu, range(8))
        assert_there(dpu, 8)


def test_blocks_cross_tls_and_psp(tmp_path: Path) -> None:
    with (
        SecuredAgent(tmp_path, "--set=store.block_bytes=64KiB") as agent,
        agent.connect("ann", **PATIENT) as dpu,
    ):
        store(dpu, range(8))
        assert_there(dpu, 8)


def test_capsules_files_and_jobs_are_the_same_on_both_architectures(tmp_path: Path) -> None:
    files = f"--nvme={tmp_path}", "--nvme-capacity=64MiB", "--nvme-segment=4MiB"
    outputs = []
    for turn, native in enumerate((True, False, True)):
        with served(*files, "--set=nvme.compression=zstd", native=native) as dpu:
            assert_there(dpu, 20 * turn)
            store(dpu, range(20 * turn, 20 * turn + 20))
            rows = list(NUMBERS[:5, :8192])  # so many short ones go to the agent with any step
            outputs.append([bytes(dpu.offload(step, rows).outputs[0]) for step in STEPS])
    assert all(outputs[0])
    assert outputs[0] == outputs[1]


@pytest.mark.parametrize("step", CALIBRATED)
def test_calibrated_blocks_decode_alike_on_both_architectures(tmp_path: Path, step: str) -> None:
    """Each writes half of the blocks. An element may differ by its last bit, or 2^-12 near zero."""
    options = *disks(tmp_path / "files"), tables_in(tmp_path / "tables", tables_of(reach=1))
    (blocks, positions), decoded = blocks_of(0, 8), []
    terms = coded(step, device_options={"link": "udp"}, operation_timeout_ms=600_000, **PATIENT)
    for turn, native in enumerate((True, False, True)):
        with served(*options, native=native, **terms) as dpu:
            own = slice(4 * turn, min(4 * turn + 4, 8))
            dpu.store(KEYS[own], blocks[own], positions=positions[own], persistent=True)
            decoded.append(as_floats(read(dpu, KEYS[: own.stop])))
    assert np.std(decoded[1] - as_floats(blocks)) < 0.2
    assert np.allclose(decoded[1], decoded[2], rtol=2**-7, atol=2**-12)
    assert np.mean(decoded[1] != decoded[2]) <= (0.01 if step == "strong" else 1e-4)


@pytest.mark.parametrize("name", POLICIES)
def test_a_policy_evicts(name: str) -> None:
    blocks = BlockStore(capacity_blocks=8, block_bytes=64, policy=make_policy(name, 8), seed=1)
    for now in range(len(KEYS)):
        slots, _ = blocks.reserve(KEYS[now : now + 1], np.array([64]))
        blocks.publish(slots, np.zeros(1, np.uint32), now)
    assert (blocks.stats().evicted, blocks.stats().policy_faults) == (len(KEYS) - 8, 0)


def test_the_hardware_backend_keeps_the_contract_of_the_verbs(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}"]
    with DeviceServer(FabricConfig(devices=1, ignore=CONTRACT_MISTAKES)) as devices:
        # Under qemu, compiling the kernels of all tests would take many minutes.
        told = {"KVLANE_TEST_VERBS": "ibverbs", LAZY_VARIABLE: "1"}
        subprocess.run([*command, CONTRACT], env=devices.environment(os.environ) | told, check=True)


@pytest.mark.parametrize("shape", SHAPES)
def test_transfers_through_mkeys_equal_the_model(shape: str) -> None:
    workload = MkeyWorkload(SHAPES.index(shape), shape, 1024, QpType.RC)
    workload.run(connections=1, longest_bytes=6000)
    assert workload.tally["right"]


@pytest.mark.parametrize("settings", [{}, {"like": "bluefield-3", "sanitize": True}], ids=str)
def test_a_c_program_runs_on_emulated_devices(settings: dict[str, Any]) -> None:
    debian = Path(sys.base_prefix).parent
    words = ["qemu-aarch64-static", "-L", debian, debian / "usr/bin/ibv_rc_pingpong"]
    words += ["--gid-idx=1" if settings else "--gid-idx=0", "--iters=50", "--chk"]
    with reserved_port() as port, DeviceServer(FabricConfig(devices=1, **settings)) as devices:
        words.append(f"--port={port}")
        environment = devices.environment(os.environ)
        with subprocess.Popen(words, env=environment) as server:
            try:
                wait_until(lambda: subprocess.call([*words, "127.0.0.1"], env=environment) == 0)
                assert server.wait(60) == 0
            finally:
                server.kill()
