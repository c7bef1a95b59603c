"""Over TCP, ordinary buffers are used in place, and only while their commands are open."""

import asyncio
import itertools
from contextlib import suppress

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig
from host_driver.operations.transfer import STAGING_PIECES
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.limits import MAX_MAPPED_BYTES
from kvlane.transport.verbs.enums import AccessFlags
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys
from tests.support.driver.driver_calls import frozen, payload
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(not JIT_ENABLED, reason="plain Python would take minutes")
STAGING_BYTES = 64 << 10
_seeds = itertools.count()


@pytest.fixture(scope="module")
def agent():
    with AgentProcess("--capacity=256MiB", "--set=device.transports=[tcp]") as agent:
        yield agent


@pytest.fixture
def dpu(agent, request):
    verifies = getattr(request, "param", False)
    config = DriverConfig(transports="tcp", staging_bytes=STAGING_BYTES, verify_checksums=verifies)
    with host_driver.connect_sync(agent.control, config=config) as dpu:
        yield dpu
        assert not len(mappings_of(dpu))
        assert not dpu._switch.session._path.staging.region.owner.any()


def new_keys(count):
    return random_keys(count, seed=next(_seeds))


def mappings_of(dpu):
    mappings = dpu._switch.session._path._window.mappings
    return mappings[mappings["length"] != 0]


def await_mappings(dpu, nbytes):
    wait_until(lambda: mappings_of(dpu)["length"].sum() == nbytes)
    return mappings_of(dpu)


@pytest.mark.parametrize("dpu", [False, True], ids=["unverified", "verified"], indirect=True)
@pytest.mark.parametrize("shape", [(1, 1), (8, 4096), (1500, 64), (3, 4 * STAGING_BYTES)], ids=str)
def test_no_kind_of_buffer_is_staged_or_registered(dpu, shape, monkeypatch):
    blocks, registered = payload(*shape), dpu.alloc(shape[1])
    monkeypatch.delattr(type(dpu._switch.session._path.device), "register")
    registered[:] = blocks[0]
    for sources in (blocks, [*map(bytes, blocks)], [registered, *blocks[1:]]):
        assert dpu.store(keys := new_keys(len(blocks)), sources).ok.all()
        for into in (np.zeros_like(blocks), np.zeros_like(blocks)[::-1]):
            assert dpu.retrieve(keys, into).ok.all()
            assert np.array_equal(into, blocks)
    parts = [bytearray(shape[1] - shape[1] // 2) for _ in blocks]
    assert dpu.retrieve(keys, parts, offset=shape[1] // 2).ok.all()
    assert np.array_equal(parts, blocks[:, shape[1] // 2 :])


async def test_awaited_calls_stage_nothing(dpu):
    awaited, keys, blocks = host_driver.Dpu(dpu._switch, b""), new_keys(50), payload(50)
    await asyncio.gather(*(awaited.store(keys[[at]], [blocks[at]]) for at in range(50)))
    assert await asyncio.gather(*map(awaited.get, map(bytes, keys))) == [*map(bytes, blocks)]


def test_a_retrieve_writes_only_the_bytes_of_its_hits(dpu):
    keys, blocks, into = new_keys(3), payload(3), np.zeros((3, 5000), np.uint8)
    dpu.store(keys[::2], blocks[::2])
    assert dpu.retrieve(keys, into).ok.tolist() == [True, False, True]
    assert np.array_equal(into[::2, :4096], blocks[::2])
    assert not into[1].any()
    assert not into[:, 4096:].any()


@pytest.mark.parametrize(
    ("call", "access"),
    [("begin_store", AccessFlags.REMOTE_READ), ("begin_retrieve", AccessFlags.REMOTE_WRITE)],
)
def test_neighbours_share_a_new_mapping_with_the_least_access(agent, dpu, call, access):
    rows, starts = payload(5), set()
    for _ in range(3):
        with frozen(agent.process.pid):
            begun = getattr(dpu, call)(new_keys(4), [*rows[:3], rows[4]])
            mappings = await_mappings(dpu, 4 * 4096)
        begun.result()
        assert mappings[["address", "length", "access"]].tolist() == [
            (rows.ctypes.data, 3 * 4096, access),
            (rows[4].ctypes.data, 4096, access),
        ]
        starts.update(mappings["key"].tolist())
    assert len(starts) == 6


@pytest.mark.slow
def test_a_long_call_maps_four_pieces_at_a_time(agent, dpu):
    blocks = payload(2 * (STAGING_PIECES + 1), MAX_MAPPED_BYTES // 2)
    keys, into = new_keys(len(blocks)), np.zeros_like(blocks)
    for call, buffers in ((dpu.begin_store, blocks), (dpu.begin_retrieve, into)):
        with frozen(agent.process.pid):
            begun = call(keys, buffers)
            await_mappings(dpu, STAGING_PIECES * MAX_MAPPED_BYTES)
        assert begun.result().ok.all()
    assert np.array_equal(into, blocks)


@pytest.mark.parametrize("call", ["store", "retrieve"])
@pytest.mark.parametrize("shape", [(2, 4096), (1500, 64), (3, 2 << 20)], ids=str)
async def test_a_cancelled_call_ends_at_once_and_takes_effect(agent, dpu, call, shape):
    keys, blocks = new_keys(shape[0]), payload(*shape)
    if call == "retrieve":
        dpu.store(keys, blocks)
    buffers = blocks.copy()
    with frozen(agent.process.pid):
        task = asyncio.create_task(getattr(host_driver.Dpu(dpu._switch, b""), call)(keys, buffers))
        await asyncio.sleep(0)
        await_mappings(dpu, buffers.nbytes)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        assert task.cancelled()
        buffers[:] = 0
    await_mappings(dpu, 0)
    assert not buffers.any()
    assert dpu.retrieve(keys, buffers).ok.all()
    assert np.array_equal(buffers, blocks)
