"""Lists of ordinary buffers arrive whole, however they are cut into pieces and joined."""

import zlib
from random import Random

import numpy as np
import pytest

import host_driver
from kvlane.kernels.jit import JIT_ENABLED
from kvlane_tools.bench.workload import LINKS, bench_keys, driver_config
from tests.support.agent_process import AgentProcess

pytestmark = pytest.mark.skipif(not JIT_ENABLED, reason="plain Python would take minutes")
BLOCK_BYTES = 16 << 10


@pytest.mark.slow
@pytest.mark.parametrize("depth", [1, 3, 32])
@pytest.mark.parametrize("link", LINKS)
def test_any_mixture_of_buffers_keeps_its_bytes_and_checksums(link, depth):
    rng = Random(depth)
    with (
        AgentProcess(f"--link={link}", "--capacity=8MiB", "--workers=1") as agent,
        host_driver.connect_sync(agent.control, config=driver_config(link, depth)) as dpu,
    ):
        registered = dpu.alloc(100 * 4 * BLOCK_BYTES).reshape(100, -1)

        def buffers_for(lengths):
            kinds = [bytearray, lambda n: np.zeros(n, np.uint8), None]
            kinds = rng.sample(kinds, rng.randint(1, 3))
            chosen = zip(rng.choices(kinds, k=len(lengths)), lengths, registered, strict=False)
            return [kind(length) if kind else row[:length] for kind, length, row in chosen]

        for number in range(40):
            sizes = rng.choice([[BLOCK_BYTES], [1, 5000, BLOCK_BYTES, 4 * BLOCK_BYTES]])
            lengths = rng.choices(sizes, k=rng.randint(1, 60))
            keys, blocks = bench_keys(100 * number, len(lengths)), [*map(rng.randbytes, lengths)]
            dpu.store(keys[(early := rng.randrange(len(keys))) :][:1], [blocks[early]])
            for buffer, block in zip(sources := buffers_for(lengths), blocks, strict=True):
                memoryview(buffer)[:] = block
            assert dpu.store(keys, sources).ok.all()
            registered[:] = 0
            got = dpu.retrieve(keys, into := buffers_for(lengths))
            assert (got.ok.all(), [*map(bytes, into)]) == (True, blocks)
            assert got.checksums.tolist() == [*map(zlib.crc32, blocks)]


def test_small_neighbours_travel_in_few_requests():
    with AgentProcess("--workers=1") as agent, host_driver.connect_sync(agent.control) as dpu:
        buffers = [bytearray(BLOCK_BYTES) for _ in range(24)]
        assert dpu.store(keys := bench_keys(0, 24), buffers).ok.all()
        assert dpu.retrieve(keys, buffers).ok.all()
        counters = dpu.counters()
    assert 2 <= counters["rx_read_requests"] + counters["rx_write_requests"] <= 8
