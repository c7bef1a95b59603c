"""Agent and host work under the rules of pages of 64 KiB, which a preloaded library imposes."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.agent_process import AgentProcess
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.repository import ROOT
from tests.support.requirements import lacking

pytestmark = pytest.mark.slow

HOST = """
import mmap, sys
import numpy as np
import host_driver

assert mmap.PAGESIZE == 65536
target, transport, pipeline, task = sys.argv[1:]
config = host_driver.DriverConfig(transports=transport, pipeline=pipeline)
rng = np.random.default_rng(1)
keys, blocks = rng.integers(256, size=(90, 32), dtype=np.uint8), []
for nbytes in [1, 4097, 70_001, 300_000, 1 << 20] * 18:
    blocks.append(rng.bytes(nbytes))
with host_driver.connect_sync(target, config=config) as dpu:
    if task == "store":
        assert dpu.store(keys, blocks, persistent=True).ok.all()
    for new in bytearray, dpu.alloc:
        into = [new(len(each)) for each in blocks]
        assert dpu.retrieve(keys, into).ok.all()
        assert [*map(bytes, into)] == blocks
    assert not dpu.stats().conditions
"""


@pytest.fixture
def environment(tmp_path):
    if not shutil.which("cc"):
        lacking("install gcc")
    source, library = ROOT / "tests/support/c/large_pages.c", tmp_path / "large_pages.so"
    subprocess.run(["cc", "-D_GNU_SOURCE", "-shared", "-fPIC", source, "-o", library], check=True)
    return {"LD_PRELOAD": str(library)}


@pytest.mark.parametrize(
    ("transport", "pipeline", "link"), [("shm", "", ["--link=pcie"]), ("tcp", f"zstd,{AES}", [])]
)
def test_blocks_pass_memory_ssd_and_a_restart(tmp_path, environment, transport, pipeline, link):
    (files := tmp_path / "files").mkdir()
    options = *link, *KeyPlace(tmp_path).agent_options, "--capacity=8MiB", "--block-bytes=2MiB"
    options += f"--set=nvme.directories={files}", "--set=nvme.capacity_bytes=256MiB"
    for task in "store", "retrieve":
        with AgentProcess(*options, environment=environment) as agent:
            words = agent.control, transport, pipeline, task
            host = subprocess.run(
                [sys.executable, "-c", HOST, *words],
                env=os.environ | environment,
                capture_output=True,
                text=True,
                check=False,
            )
            status, _, log = agent.end()
        assert (host.returncode, status) == (0, 0), host.stderr + log
        assert "large pages:" not in host.stderr + log
