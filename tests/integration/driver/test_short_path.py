"""A call of one capsule takes the short path, and ends exactly as on the general path."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus, Namespace, SyncDpu
from host_driver.connection import short_path
from host_driver.emulated import EmulatedAgent, EmulatedOptions
from kvlane.errors import ConfigError, DeadlineError, SessionError
from kvlane.kernels.jit import JIT_ENABLED
from tests.support.driver.driver_calls import (
    BLOCK,
    chain,
    freeze,
    frozen,
    payload,
    shorten_operations,
    start_agent,
)
from tests.support.waiting import wait_until


@pytest.fixture(scope="module", params=["pcie", "udp"])
def link(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def agent(link: str) -> Iterator[EmulatedAgent]:
    started = start_agent(EmulatedOptions(capacity=32 << 20, block_bytes=BLOCK, link=link))
    yield started
    started.close()


@pytest.fixture
def connect(
    agent: EmulatedAgent, link: str, request: pytest.FixtureRequest
) -> Callable[..., SyncDpu]:
    def connect(block_bytes: int = 0, **settings: Any) -> SyncDpu:
        config = DriverConfig(device_options={"link": link}, staging_bytes=8 * BLOCK, **settings)
        namespace = Namespace(name=request.node.name, block_bytes=block_bytes)
        dpu = host_driver.connect_sync(agent.control, namespace=namespace, config=config)
        request.addfinalizer(dpu.close)
        return dpu

    return connect


def ends_directly(dpu: SyncDpu, call: Callable[[], object]) -> bool:
    poller = dpu._switch.session.poller
    with (
        patch.object(poller, "call_directly", wraps=poller.call_directly) as direct,
        patch.object(poller, "finish_direct", wraps=poller.finish_direct) as finished,
        patch.object(poller, "_accept", wraps=poller._accept) as accepted,
    ):
        call()
    return direct.called and not (JIT_ENABLED and (finished.called or accepted.called))


@pytest.mark.slow
def test_a_small_call_makes_no_operation(connect: Callable[..., SyncDpu]) -> None:
    dpu = connect()
    keys, rows = chain(dpu, 2), dpu.alloc(2 * BLOCK).reshape(2, BLOCK)
    for call in (
        lambda: dpu.store(keys, rows),
        lambda: dpu.retrieve(keys, rows),
        lambda: dpu.retrieve(keys, np.empty_like(rows)),
        lambda: dpu.match(keys),
        lambda: dpu.exist(keys),
        lambda: dpu.delete(keys),
    ):
        # A call whose answer comes late is finished as an operation, so try again.
        wait_until(lambda call=call: ends_directly(dpu, call))


@pytest.mark.slow
def test_both_paths_agree(connect: Callable[..., SyncDpu]) -> None:
    """A tuple of keys takes the general path."""
    dpu, rng = connect(), np.random.default_rng(0)
    keys, blocks = chain(dpu, 24), [row[: rng.integers(1, BLOCK)] for row in payload(16)]
    assert all(dpu.store([key], [bytes(b)]).ok for key, b in zip(keys, blocks, strict=False))
    registered, plain = dpu.alloc(12 * BLOCK).reshape(12, BLOCK), payload(12)
    mixed = [(registered if i % 2 else plain)[i] for i in range(12)]
    forms = (registered, plain, mixed, plain[::-1], registered[:, :2000], plain.view(np.uint16))
    for into in forms * 10:
        asked = [keys[i] for i in rng.integers(24, size=rng.integers(1, 13))]
        seen = []
        for given in (tuple(asked), asked, np.array([list(k) for k in asked], np.uint8, order="F")):
            registered[:] = plain[:] = 0
            got = dpu.retrieve(given, into[: len(asked)])
            parts = (got.statuses, got.lengths, got.checksums, dpu.exist(given), registered, plain)
            seen.append([dpu.match(given), *((part.dtype, part.tobytes()) for part in parts)])
        assert seen[0] == seen[1] == seen[2]
        for i in np.flatnonzero(got.ok):
            assert into[i].tobytes()[: got.lengths[i]] == blocks[keys.index(asked[i])].tobytes()


def test_mistakes_get_the_same_errors(connect: Callable[..., SyncDpu]) -> None:
    dpu = connect(block_bytes=BLOCK)
    keys = chain(dpu, 2)
    for call, asked, blocks in (
        (dpu.store, [bytes(31), bytes(33)], payload(2)),
        (dpu.store, ["k" * 32], payload(1)),
        (dpu.store, keys, payload(1)),
        (dpu.store, keys, payload(2, BLOCK + 1)),
        (dpu.retrieve, keys, payload(2, BLOCK - 1)),
        (dpu.retrieve, keys, payload(2, 0)),
        (dpu.retrieve, keys, [bytes(BLOCK)] * 2),
        (dpu.retrieve, keys, np.frombuffer(bytes(2 * BLOCK), np.uint8).reshape(2, -1)),
    ):
        texts = set()
        for given in (asked, tuple(asked)):
            with pytest.raises(ConfigError) as caught:
                call(given, blocks)
            texts.add(str(caught.value))
        assert len(texts) == 1
    assert dpu.match(keys) == 0


@pytest.mark.slow
def test_threads_get_their_own_bytes(connect: Callable[..., SyncDpu]) -> None:
    dpu = connect(queue_depth=2)

    def work(number: int) -> None:
        rows = dpu.alloc(BLOCK).reshape(1, BLOCK) if number % 2 else payload(1)
        for key, block in zip(chain(dpu, 200, number), payload(200, seed=number), strict=True):
            assert dpu.store([key], [block]).ok
            assert dpu.retrieve([key], rows).ok
            assert (rows == block).all()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))


@pytest.mark.slow
def test_a_late_call_tells_no_earlier_result(
    connect: Callable[..., SyncDpu], agent: EmulatedAgent
) -> None:
    dpu = connect()
    keys = chain(dpu, 2)
    assert dpu.store(keys, payload(2)).ok.all()
    shorten_operations(dpu, 200)
    with frozen(agent.pid), pytest.raises(DeadlineError) as caught:
        dpu.retrieve(keys, payload(2))
    assert caught.value.results.statuses.tolist() == [KeyStatus.ABORTED] * 2


def after_the_kernel(monkeypatch: pytest.MonkeyPatch, handler: Callable[[], None]) -> None:
    """Run ``handler`` where Python runs that of a signal which arrived in compiled code."""
    from host_driver.command_queue import queue

    def call(*arguments: Any) -> int:
        monkeypatch.undo()
        left = queue.call_directly(*arguments)
        handler()
        return left

    monkeypatch.setattr(queue, "call_directly", call)


@pytest.mark.slow
def test_an_interrupted_call_keeps_its_staging(
    connect: Callable[..., SyncDpu], agent: EmulatedAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    dpu, blocks, back = connect(), payload(2), payload(2, seed=2)
    keys = chain(dpu, 2)
    after_the_kernel(monkeypatch, lambda: signal.default_int_handler(signal.SIGINT, None))
    freeze(agent.pid)
    threading.Timer(0.3, os.kill, (agent.pid, signal.SIGCONT)).start()
    with pytest.raises(KeyboardInterrupt):
        dpu.store(keys[:1], blocks[:1])
    assert dpu.store(keys[1:], blocks[1:]).ok
    assert dpu.retrieve(keys, back).ok.all()
    assert (back == blocks).all()


@pytest.mark.slow
def test_a_signal_handler_may_close(
    connect: Callable[..., SyncDpu], agent: EmulatedAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    dpu = connect()
    after_the_kernel(monkeypatch, dpu.abandon)
    with frozen(agent.pid):
        for _ in range(2):
            with pytest.raises(SessionError):
                dpu.retrieve(chain(dpu, 1), payload(1))


@pytest.mark.slow
async def test_many_tasks_of_which_some_are_cancelled(agent: EmulatedAgent, link: str) -> None:
    config = DriverConfig(device_options={"link": link}, staging_bytes=1 << 20)
    async with await host_driver.connect(agent.control, config=config) as dpu:
        keys, blocks = chain(dpu, 600), payload(600, 64)
        assert (await dpu.store(keys, blocks)).ok.all()
        rows = dpu.alloc(blocks.nbytes).reshape(600, 1, 64)
        for _ in range(3):
            rows[:] = 0
            tasks = [asyncio.create_task(dpu.retrieve([keys[i]], rows[i])) for i in range(600)]
            await asyncio.sleep(0)
            assert all(task.cancel() for task in tasks[::2])
            assert all(result.ok for result in await asyncio.gather(*tasks[1::2]))
            assert (rows[1::2, 0] == blocks[1::2]).all()


@pytest.fixture
def patient_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an event loop wait for each response, however busy the machine is."""
    monkeypatch.setattr(short_path, "LOOP_STAY_NS", 60_000_000_000)


@pytest.mark.slow
@pytest.mark.skipif(not JIT_ENABLED, reason="only compiled calls end directly")
@pytest.mark.usefixtures("patient_loop")
async def test_lone_awaited_calls_stay_in_their_thread_and_let_other_tasks_run(
    connect: Callable[..., SyncDpu],
) -> None:
    dpu = connect()
    awaited, poller = host_driver.Dpu(dpu._switch, b""), dpu._switch.session.poller
    keys, blocks, into = chain(dpu, 1), payload(1), payload(1, seed=1)
    assert (await awaited.store(keys, blocks)).ok.all()
    with patch.object(poller, "_hand_to_thread", wraps=poller._hand_to_thread) as handed:
        for _ in range(200):
            other, into[:] = asyncio.get_running_loop().create_future(), 0
            other.get_loop().call_soon(other.set_result, None)
            assert (await awaited.retrieve(keys, into)).ok.all()
            assert other.done()
            assert (into == blocks).all()
    assert handed.call_count < 100  # the poller's thread may end a call early


@pytest.mark.slow
async def test_an_event_loop_seldom_waits_for_a_late_agent(
    connect: Callable[..., SyncDpu], agent: EmulatedAgent
) -> None:
    dpu = connect()
    awaited, poller = host_driver.Dpu(dpu._switch, b""), dpu._switch.session.poller
    keys, blocks = chain(dpu, 60), payload(60)
    with patch.object(poller, "call_directly", wraps=poller.call_directly) as direct:
        for key, block in zip(keys, blocks, strict=True):
            with frozen(agent.pid):
                task = asyncio.create_task(awaited.store([key], [block]))
                await asyncio.sleep(0)
                assert not task.done()
            assert (await task).ok.all()
    assert 0 < direct.call_count < 30
    assert dpu.retrieve(keys, into := np.zeros_like(blocks)).ok.all()
    assert (into == blocks).all()


@pytest.mark.slow
async def test_overlapping_calls_share_the_queue_and_take_turns_at_staging(
    connect: Callable[..., SyncDpu],
) -> None:
    dpu = connect()
    awaited, session = host_driver.Dpu(dpu._switch, b""), dpu._switch.session
    keys, blocks = chain(dpu, 60), payload(60)
    into, parts = np.zeros_like(blocks), [slice(first, first + 3) for first in range(0, 60, 3)]
    with (
        patch.object(session, "start", wraps=session.start) as general,
        patch.object(session.poller, "call_directly", wraps=session.poller.call_directly) as direct,
    ):
        for call, rows in ((awaited.store, blocks), (awaited.retrieve, into)):
            results = await asyncio.gather(*(call(keys[part], rows[part]) for part in parts))
            assert all(result.ok.all() for result in results)
    assert (into == blocks).all()
    assert (general.call_count, direct.call_count, session._path.staging.used_bytes) == (0, 1, 0)
