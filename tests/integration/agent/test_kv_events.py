"""A router that subscribes to an agent knows which blocks it has, whenever it comes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import zmq

import host_driver
from host_driver import Dpu, DriverConfig, Namespace
from kvlane.events.hashes import number_of
from kvlane.events.wire import AllCleared, BlocksStored, decode_batch
from kvlane.keys import adopted_key, root_key
from tests.support.agent.event_endpoints import Endpoints, seen
from tests.support.agent_process import LIMIT_S, AgentProcess, spawn
from tests.support.driver.driver_calls import payload

BLOCK_BYTES = 32 << 10
HOT_BLOCKS = 32
SIZES = (f"--capacity={HOT_BLOCKS * BLOCK_BYTES}", f"--block-bytes={BLOCK_BYTES}")
LLAMA = Namespace(name="llama", block_tokens=16)
HASHES = [b"engine hash %d" % number for number in range(2 * HOT_BLOCKS)]
KEYS = [adopted_key(root_key(LLAMA), each) for each in HASHES]
"""As a router finds them, which knows the namespace and the hashes of the engine."""


@pytest.fixture
def endpoints(tmp_path: Path) -> Endpoints:
    return Endpoints(tmp_path)


async def connected(agent: AgentProcess) -> Dpu:
    config = DriverConfig(device_options={"link": "udp"})
    return await host_driver.connect(agent.control, namespace=LLAMA, config=config)


async def test_a_router_that_comes_late_is_right_at_once_and_stays_so(
    endpoints: Endpoints,
) -> None:
    with AgentProcess(*SIZES, *endpoints.options) as agent, endpoints.reader() as early:
        async with await connected(agent) as dpu:
            blocks = payload(12, BLOCK_BYTES)
            assert (await dpu.store(KEYS[:8], blocks[:8])).ok.all()
            await seen(early, lambda has: has.match(KEYS) == 8)
            with endpoints.reader() as late:
                await seen(late, lambda has: len(has) > 0)
                assert late.blocks.match(KEYS) == 8
                assert (await dpu.store(KEYS[8:12], blocks[8:])).ok.all()
                await dpu.delete(KEYS[3:4])
                for reader in (early, late):
                    await seen(reader, lambda has: len(has) == 11)
                    assert reader.blocks.match(KEYS) == 3
                    assert reader.blocks.match(KEYS[4:]) == 8
        code, _, errors = await asyncio.to_thread(agent.end)
        assert (code, "Traceback" in errors) == (0, False)
        await seen(early, lambda has: len(has) == 0)


@pytest.mark.slow
async def test_a_block_that_goes_to_the_files_is_not_removed_and_a_restart_is_noticed(
    endpoints: Endpoints, tmp_path: Path
) -> None:
    options = (*SIZES, *endpoints.options, f"--nvme={tmp_path / 'tier'}")
    options += ("--nvme-capacity=32MiB", "--nvme-segment=2MiB")
    (tmp_path / "tier").mkdir()
    with endpoints.reader() as reader:
        with AgentProcess(*options) as agent:
            async with await connected(agent) as dpu:
                blocks = payload(len(KEYS), BLOCK_BYTES)
                for first in range(0, len(KEYS), 8):
                    part = slice(first, first + 8)
                    assert (await dpu.store(KEYS[part], blocks[part], persistent=True)).ok.all()
                await seen(reader, lambda has: has.match(KEYS) == len(KEYS))
            agent.process.kill()
        with AgentProcess(*options) as agent:
            async with await connected(agent) as dpu:
                await dpu.delete(KEYS[:1])
                await seen(reader, lambda has: len(has) == len(KEYS) - 1)
                assert reader.blocks.match(KEYS[1:]) == len(KEYS) - 1


@pytest.mark.slow
async def test_a_replay_is_asked_for_as_engines_are_asked(endpoints: Endpoints) -> None:
    with AgentProcess(*SIZES, *endpoints.options) as agent, zmq.Context() as context:
        async with await connected(agent) as dpu:
            assert (await dpu.store(KEYS[:2], payload(2, BLOCK_BYTES))).ok.all()
            with endpoints.reader() as reader:
                await seen(reader, lambda has: len(has) == 2)
        with context.socket(zmq.DEALER) as requests:
            requests.connect(endpoints.replay)
            requests.send_multipart([b"", b"too short"])
            requests.send_multipart([b"", bytes(8)])
            assert await asyncio.to_thread(requests.poll, 1000 * LIMIT_S)
            _, _, _, everything = requests.recv_multipart()
            _, _, end, nothing = requests.recv_multipart()
    assert (int.from_bytes(end, "big", signed=True), nothing) == (-1, b"")
    cleared, stored = decode_batch(everything).events
    assert isinstance(cleared, AllCleared)
    assert isinstance(stored, BlocksStored)
    assert (set(stored.hashes), stored.namespace) == ({*map(number_of, KEYS[:2])}, "llama")


@pytest.mark.slow
def test_an_endpoint_in_use_is_one_line_and_exit_code_2(endpoints: Endpoints) -> None:
    with zmq.Context() as context, context.socket(zmq.PUB) as taken:
        port = taken.bind_to_random_port("tcp://127.0.0.1")
        process = spawn(
            "--listen=127.0.0.1:0", *SIZES, f"--set=events.endpoint=tcp://127.0.0.1:{port}"
        )
        out, errors = process.communicate(timeout=LIMIT_S)
    assert (process.returncode, out) == (2, "")
    assert f"events.endpoint: cannot listen at tcp://127.0.0.1:{port}" in errors.splitlines()[-1]
