"""A call that has ended touches no buffer of the caller's, and leaves its connection usable.

Each trial ends a call at a seeded moment, overwrites its buffers, and lets the connection run dry.
"""

import asyncio
import os
import signal
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import numpy as np
import pytest
from click.testing import CliRunner

import host_driver
from host_driver import DriverConfig
from host_driver.command_queue.interrupts import is_deferring
from kvlane.errors import DeadlineError, KvlaneError, TransferError
from kvlane.transport.shm.connections import Connections
from kvlane_tools.command_line.cluster import cluster
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys
from tests.support.driver.driver_calls import freeze, frozen, shorten_operations
from tests.support.driver.ended_calls import (
    ARENA_BYTES,
    BEGUN_CALLS,
    CALLS,
    CHAT_CALLS,
    SIGNALS,
    STAGING_BYTES,
    AtStep,
    Stop,
    Trial,
    raising_handlers,
    signalled,
)
from tests.support.waiting import PATIENCE_S, wait_until

ROUNDS = int(os.environ.get("KVLANE_TEST_ROUNDS", "1"))
"""More rounds also give other seeds."""
AWAITED_CALLS = CALLS | CHAT_CALLS
BLOCKING_CALLS = AWAITED_CALLS | BEGUN_CALLS
RAISED = (Stop, KeyboardInterrupt)
_AGENT = ("--capacity=64MiB", "--set=device.transports=[shm,tcp,udp]", "--set=data.workers=2")

slow = pytest.mark.slow
each_transport = pytest.mark.parametrize("transport", ["shm", "tcp", "udp"])
each_connection = pytest.mark.parametrize(
    ("transport", "kind"),
    [("shm", "plain"), ("tcp", "plain"), ("udp", "plain"), ("shm", "fallback"), ("tcp", "cluster")],
)


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    key_file = tmp_path_factory.mktemp("cluster") / "key"
    CliRunner().invoke(cluster, ["keygen", str(key_file)], catch_exceptions=False)
    member = "--set=cluster.listen=127.0.0.1:0", f"--set=cluster.key_file={key_file}"
    with AgentProcess(*_AGENT, *member) as agent:
        yield agent


@pytest.fixture(scope="module")
def witness(agent):
    with host_driver.connect_sync(agent.control) as dpu:
        yield dpu


@pytest.fixture
def rng(request):
    return np.random.default_rng([ROUNDS, zlib.crc32(request.node.name.encode())])


def connect(agent, transport, kind="plain", *, is_awaited=False):
    config = DriverConfig(transports=transport, staging_bytes=STAGING_BYTES, queue_depth=2)
    name = "connect" + "_sync" * (not is_awaited) + "_with_fallback" * (kind == "fallback")
    target = "cluster://" * (kind == "cluster") + agent.control
    return getattr(host_driver, name)(target, config=config)


def trials(dpu, witness, rng, calls, rounds=ROUNDS):
    """Yield each call's name, trial and function, with staged and with registered memory."""
    dpu.register(own := np.zeros(ARENA_BYTES, np.uint8))
    memories = (np.zeros(ARENA_BYTES, np.uint8), dpu.alloc(ARENA_BYTES), own)
    for name, prepare in [*calls.items()] * rounds:
        for memory in memories:
            trial = Trial(rng, memory, witness)
            yield name, trial, prepare(trial)


@contextmanager
def hesitating(agent, rng):
    """Freeze the agent for some milliseconds in half of the trials, so that commands are open."""
    with ExitStack() as stack:
        if rng.integers(2):
            freeze(agent.process.pid)
            stack.enter_context(signalled(agent.process.pid, signal.SIGCONT, rng.uniform(0, 0.03)))
        yield


def run_dry(dpu):
    poller = dpu._switch.session.poller
    wait_until(lambda: not poller.open_operations and not poller.is_busy, pause_s=0.001)
    assert poller.failure is None
    assert dpu._switch.session._path.staging.used_bytes == 0


def is_usable(dpu, witness):
    """Whether another thread, which a lock that is left held would stop, moves a block."""
    key, block = os.urandom(32), os.urandom(100)
    with ThreadPoolExecutor(1) as thread:
        stored = thread.submit(dpu.store, [key], [block]).result(PATIENCE_S)
    return stored.ok.all() and witness.get(key) == block


def interrupt_at_a_step(call, rng, handled):
    """The steps of a call are counted in tens or in thousands."""
    moment, before = AtStep(int(2 ** rng.uniform(0, 10)) - 1, rng.choice(SIGNALS)), len(handled)
    try:
        moment.during(call)
    except RAISED:
        assert len(handled) == before + 1
    else:
        assert moment.steps_left >= 0


def interrupt_at_a_time(call, rng, handled):
    """The signal also comes while compiled code runs."""
    go, before = threading.Event(), len(handled)
    delay_s, number = 10 ** rng.uniform(-5, -2), rng.choice(SIGNALS)

    def send():
        go.wait()
        time.sleep(delay_s)
        os.kill(os.getpid(), number)

    sender = threading.Thread(target=send)
    sender.start()
    with suppress(*RAISED):
        go.set()
        call()
        wait_until(lambda: len(handled) > before, pause_s=0.001)
    sender.join()
    assert len(handled) == before + 1


def check_blocking(agent, witness, rng, dpu, interrupt, calls):
    with raising_handlers() as handled:
        for name, trial, call in trials(dpu, witness, rng, calls):
            target = dpu.conversation(trial.name, increment_tokens=1) if name in CHAT_CALLS else dpu
            with hesitating(agent, rng):
                interrupt(partial(call, target), rng, handled)
                trial.overwrite()
            if name == "append":
                target.commit()
            run_dry(dpu)
            trial.check()
            assert is_usable(dpu, witness)
    assert handled


def test_a_signal_ends_a_transfer(agent, witness, rng):
    calls = {name: CALLS[name] for name in ("store", "retrieve")}
    with connect(agent, "shm") as dpu:
        check_blocking(agent, witness, rng, dpu, interrupt_at_a_step, calls)


@slow
@each_connection
@pytest.mark.parametrize("interrupt", [interrupt_at_a_step, interrupt_at_a_time])
def test_a_signal_ends_each_blocking_call(agent, witness, rng, transport, kind, interrupt):
    with connect(agent, transport, kind) as dpu:
        check_blocking(agent, witness, rng, dpu, interrupt, BLOCKING_CALLS)


@slow
@each_transport
@pytest.mark.parametrize("is_registered", [False, True], ids=["staged", "registered"])
def test_a_handler_may_raise_at_every_step_of_a_direct_call(
    agent, witness, transport, is_registered
):
    keys, block = random_keys(1, seed=1), np.full((1, 4096), 7, np.uint8)
    witness.store(keys, block)
    with connect(agent, transport) as dpu, raising_handlers():
        into = (dpu.alloc(4096) if is_registered else np.zeros(4096, np.uint8)).reshape(1, -1)
        for step in range(10_000):
            assert dpu.retrieve(keys, into).ok.all()
            assert (into == block).all()
            moment = AtStep(step, signal.SIGTERM)
            freeze(agent.process.pid)
            with signalled(agent.process.pid, signal.SIGCONT, 0.01):
                with suppress(Stop):
                    moment.during(partial(dpu.retrieve, keys, into))
                into[:] = 0
            run_dry(dpu)
            assert not into.any()
            assert is_usable(dpu, witness)
            if moment.steps_left >= 0:
                break
        assert step > 20


@slow
@each_transport
@pytest.mark.parametrize("is_registered", [False, True], ids=["staged", "registered"])
async def test_a_handler_may_raise_at_every_step_of_a_lone_awaited_call(
    agent, witness, rng, transport, is_registered
):
    keys, block = random_keys(1, seed=11), np.full((1, 4096), 7, np.uint8)
    witness.store(keys, block)
    with connect(agent, transport) as dpu, raising_handlers():
        into = (dpu.alloc(4096) if is_registered else np.zeros(4096, np.uint8)).reshape(1, -1)
        for step in range(10_000):
            assert dpu.retrieve(keys, into).ok.all()
            dpu._switch.session.short_path.attempts.note(has_worked=True)
            call = Interrupted(host_driver.Dpu(dpu._switch, b"").retrieve(keys, into), rng)
            call.moment = AtStep(step, signal.SIGTERM)
            freeze(agent.process.pid)
            with signalled(agent.process.pid, signal.SIGCONT, 0.01):
                await call
                into[:] = 0
            run_dry(dpu)
            assert not into.any()
            assert is_usable(dpu, witness)
            if call.moment.steps_left >= 0:
                break
        assert step > 20


@slow
@each_transport
def test_signals_in_one_thread_spare_the_calls_of_another(agent, witness, rng, transport):
    keys, blocks, is_over = random_keys(8, seed=10), np.ones((8, 4096), np.uint8), threading.Event()

    def keep_reading():
        while not is_over.wait(0.0005):
            assert dpu.retrieve(keys, into := np.zeros_like(blocks)).ok.all()
            assert into.all()

    def read_until_interrupted(before):
        while len(handled) == before:
            dpu.retrieve(keys, rows, offset=offset)

    with connect(agent, transport) as dpu, ThreadPoolExecutor(1) as thread:
        assert dpu.store(keys, blocks).ok.all()
        memories = dpu.alloc(blocks.nbytes).reshape(8, -1), np.zeros_like(blocks)
        reader = thread.submit(keep_reading)
        try:
            with raising_handlers() as handled:
                for _ in range(200 * ROUNDS):
                    rows, offset = memories[rng.integers(2)], (None, 0)[rng.integers(2)]
                    interrupt_at_a_time(partial(read_until_interrupted, len(handled)), rng, handled)
                    rows[:] = 0
                    assert is_usable(dpu, witness)
                    assert not rows.any()
        finally:
            is_over.set()
        reader.result(PATIENCE_S)


async def cancel(task, rng):
    """Cancel at a random moment, and in half of the trials again in each round of the loop."""
    await asyncio.sleep(10 ** rng.uniform(-4, -2) * rng.integers(2))
    repeats = rng.integers(2)
    while task.cancel() and repeats:
        await asyncio.sleep(0)


class Interrupted:
    """Awaits a coroutine, in whose steps a signal's handler raises."""

    def __init__(self, coroutine, rng):
        self._coroutine = coroutine
        self.moment = AtStep(int(2 ** rng.uniform(0, 7)) - 1, rng.choice(SIGNALS))

    def __await__(self):
        with suppress(StopIteration, *RAISED):
            while True:
                yield self.moment.during(partial(self._coroutine.send, None))


@slow
@each_connection
@pytest.mark.parametrize("way", ["cancellation", "signal"])
async def test_each_awaited_call_is_ended(agent, witness, rng, transport, kind, way):
    async def make(call, target, trial):
        try:
            await (Interrupted(call(target), rng) if way == "signal" else call(target))
        finally:
            trial.overwrite()

    async with await connect(agent, transport, kind, is_awaited=True) as dpu:
        for name, trial, call in trials(dpu, witness, rng, AWAITED_CALLS):
            is_chat = name in CHAT_CALLS
            target = await dpu.conversation(trial.name, increment_tokens=1) if is_chat else dpu
            with hesitating(agent, rng), raising_handlers():
                task = asyncio.create_task(make(call, target, trial))
                if way == "cancellation":
                    await cancel(task, rng)
                assert (await asyncio.wait([task], timeout=PATIENCE_S))[0]
            assert task.cancelled() or task.exception() is None
            if is_chat:
                await target.commit()
            run_dry(dpu)
            trial.check()
            assert not (await dpu.exist(trial.true_keys)).any()


@slow
@pytest.mark.parametrize("transport", ["shm", "tcp"])
@pytest.mark.parametrize("way", ["signal", "deadline"])
def test_a_call_on_several_threads_is_ended(agent, witness, rng, transport, way, monkeypatch):
    monkeypatch.setattr("tests.support.driver.ended_calls._SHAPES", [(8, ARENA_BYTES // 16)])
    calls = {name: CALLS[name] for name in ("store", "retrieve")}

    @contextmanager
    def spreading():
        config = DriverConfig(transports=transport, threads=2)
        with host_driver.connect_sync(agent.control, config=config) as dpu:
            queue, keys = dpu._switch.session.poller._queue._queue, random_keys(2, seed=12)
            into = np.empty((2, 4 << 20), np.uint8)
            wait_until(lambda: dpu.retrieve(keys, into).ok.any() or queue.flow_count == 3)
            yield dpu

    for _ in range(2 * ROUNDS):
        if way == "signal":
            with spreading() as dpu:
                check_blocking(agent, witness, rng, dpu, interrupt_at_a_time, calls)
            continue
        for prepare in calls.values():
            with spreading() as dpu:
                call = prepare(trial := Trial(rng, dpu.alloc(ARENA_BYTES), witness))
                dpu.retrieve(trial.keys[:1], trial.outputs[:1])  # the agent learns of the memory
                shorten_operations(dpu, 200)
                stop = signalled(agent.process.pid, signal.SIGSTOP, rng.uniform(0, 0.01))
                try:
                    with stop, suppress(DeadlineError):
                        while True:
                            call(dpu)
                    trial.overwrite()
                finally:
                    agent.process.send_signal(signal.SIGCONT)
                witness.exist(trial.true_keys)
            trial.check()


@slow
@each_transport
@pytest.mark.parametrize("way", ["deadline", "signal", "cancellation"])
def test_a_frozen_agent_holds_a_call_until_its_deadline_at_most(
    agent, witness, rng, transport, way
):
    async def make_awaited(trial, call, dpu):
        task = asyncio.ensure_future(call(dpu))
        await asyncio.sleep(0.01)
        task.cancel()
        assert (await asyncio.wait([task], timeout=PATIENCE_S))[0]
        assert task.cancelled() or isinstance(task.exception(), KvlaneError)
        trial.overwrite()

    for name in ("store", "retrieve", "offload"):
        for is_registered in (False, True):
            with connect(agent, transport) as dpu, raising_handlers() as handled:
                memory = dpu.alloc(ARENA_BYTES) if is_registered else np.ones(ARENA_BYTES, np.uint8)
                dpu.retrieve(random_keys(1, seed=2), [memory[:64]])  # the agent learns of it
                trial = Trial(rng, memory, witness, takes_oversized=False)
                call = CALLS[name](trial)
                shorten_operations(dpu, 200)
                with frozen(agent.process.pid):
                    if way == "cancellation":
                        asyncio.run(make_awaited(trial, call, host_driver.Dpu(dpu._switch, b"")))
                    elif way == "signal":
                        with suppress(DeadlineError):
                            interrupt_at_a_time(partial(call, dpu), rng, handled)
                    else:
                        with pytest.raises(DeadlineError):
                            call(dpu)
                    trial.overwrite()
            trial.check()


@slow
@each_transport
@pytest.mark.parametrize("end", ["result", "close"])
@pytest.mark.parametrize("call", ["begin_store", "begin_retrieve"])
def test_a_begun_call_outlasts_a_signal_until_its_result_or_close(
    agent, witness, rng, transport, call, end
):
    for is_registered in (False, True):
        with connect(agent, transport) as dpu, raising_handlers():
            memory = dpu.alloc(ARENA_BYTES) if is_registered else np.ones(ARENA_BYTES, np.uint8)
            trial, is_store = Trial(rng, memory, witness), call == "begin_store"
            keys, buffers = (
                (trial.keys, trial.rows) if is_store else (trial.stored(), trial.outputs)
            )
            with hesitating(agent, rng):
                begun = getattr(dpu, call)(keys, buffers)
                with pytest.raises(Stop):
                    signal.raise_signal(signal.SIGTERM)
                if end == "result":
                    assert begun.result().ok.all()
                    assert (buffers == trial.blocks).all()
                else:
                    dpu.close()
                trial.overwrite()
        trial.check()


@slow
@each_transport
async def test_a_staged_call_is_cancelled_while_its_agent_stays_frozen(agent, transport):
    keys, into = random_keys(64, seed=3), np.zeros((64, 16384), np.uint8)
    async with await connect(agent, transport, is_awaited=True) as dpu:
        assert (await dpu.store(keys, into + 1)).ok.all()
        with frozen(agent.process.pid), pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(dpu.retrieve(keys, into), 0.02)
        run_dry(dpu)
        assert not into.any()


@slow
@each_transport
async def test_a_cancelled_call_ends_when_its_agent_dies(transport):
    with AgentProcess(*_AGENT) as agent:
        async with await connect(agent, transport, is_awaited=True) as dpu:
            keys, rows = random_keys(4, seed=4), dpu.alloc(4 * 4096).reshape(4, -1)
            assert (await dpu.store(keys, rows)).ok.all()
            freeze(agent.process.pid)
            task = asyncio.create_task(dpu.retrieve(keys, rows))
            await asyncio.sleep(0)
            wait_until(lambda: dpu._switch.session.poller._queue.in_flight)
            task.cancel()
            assert not (await asyncio.wait([task], timeout=0.05))[0]
            agent.process.kill()
            assert (await asyncio.wait([task], timeout=PATIENCE_S))[0]
            assert task.cancelled()


@slow
@pytest.mark.parametrize("call", ["retrieve", "versions"])
def test_ctrl_c_does_not_wait_for_a_frozen_agent(agent, witness, call):
    with connect(agent, "shm") as dpu, raising_handlers():
        calls = {"versions": dpu.conversation("waits").versions}
        calls["retrieve"] = partial(dpu.retrieve, random_keys(1, seed=5), [bytearray(64)])
        shorten_operations(dpu, 1000 * 3600)
        ctrl_c = signalled(os.getpid(), signal.SIGINT, 0.3)
        with frozen(agent.process.pid), ctrl_c, pytest.raises(KeyboardInterrupt):
            calls[call]()
        assert is_usable(dpu, witness)


@slow
def test_a_handler_that_returns_may_call_the_driver_and_cancels_nothing(agent, witness):
    keys, blocks = random_keys(64, seed=6), np.ones((64, 16384), np.uint8)
    saved = []
    with connect(agent, "shm") as dpu:
        former = signal.signal(signal.SIGTERM, lambda *_: saved.append(dpu.match(keys[:1])))
        try:
            assert dpu.store(keys, blocks).ok.all()
            for count in (1, 64):
                for step in range(0, 40 if count == 1 else 600, count // 8 or 1):
                    into = np.zeros_like(blocks[:count])
                    call = partial(dpu.retrieve, keys[:count], into)
                    assert AtStep(step, signal.SIGTERM).during(call).ok.all()
                    assert into.all()
        finally:
            signal.signal(signal.SIGTERM, former)
    assert set(saved) == {1}


def test_a_direct_call_leaves_the_control_messages_to_a_deferred_step(agent, monkeypatch):
    """Compiled code would discard the exception of a handler that runs in its callback."""
    attend, deferred = Connections.attend, []

    def noting(connections):
        if threading.current_thread() is threading.main_thread():
            deferred.append(is_deferring())
        return attend(connections)

    with connect(agent, "shm") as dpu:
        context, keys = dpu._switch.session._path.device.state.context, random_keys(1, seed=8)
        monkeypatch.setattr(Connections, "attend", noting)
        while len(deferred) < 20:
            context.remarks = context.attend_due = 1
            assert not dpu.exist(keys).any()
        assert all(deferred)


@slow
def test_an_agent_that_stops_in_a_copy_over_a_named_link_writes_nothing_later(agent, witness):
    keys, config = random_keys(16, seed=9), DriverConfig(device_options={"link": "pcie"})
    assert witness.store(keys, np.ones((16, 1 << 20), np.uint8)).ok.all()
    for _ in range(5):
        with host_driver.connect_sync(agent.control, config=config) as dpu:
            into = dpu.alloc(16 << 20).reshape(16, -1)
            assert dpu.retrieve(keys, into).ok.all()
            shorten_operations(dpu, 200)
            try:
                with signalled(agent.process.pid, signal.SIGSTOP, 0.01), suppress(DeadlineError):
                    while True:
                        dpu.retrieve(keys, into)
                into[:] = 0
            finally:
                agent.process.send_signal(signal.SIGCONT)
            assert witness.exist(keys).all()
        assert not into.any()
    witness.delete(keys)


def test_a_begun_call_that_was_cancelled_gives_no_result(agent):
    with connect(agent, "shm") as dpu, raising_handlers():
        with frozen(agent.process.pid):
            begun = dpu.begin_exist(random_keys(1, seed=7))
            with pytest.raises(Stop):
                AtStep(10, signal.SIGTERM).during(begun.result)
        with pytest.raises(TransferError, match="begin it again"):
            begun.result()
