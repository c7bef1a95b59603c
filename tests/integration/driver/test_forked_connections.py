"""Held: a forked child cannot touch a connection of its parent, and makes its own."""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, SyncDpu
from host_driver.emulated import EmulatedAgent, EmulatedOptions
from kvlane.errors import SessionError
from tests.support.driver.driver_calls import BLOCK, chain, payload, start_agent
from tests.support.forked import in_child
from tests.support.programs import output_of

THE_FORK = r"belongs to process \d+, of which this process is a fork; connect again"


@pytest.fixture(scope="module", params=["udp", "pcie"])
def agent(request: pytest.FixtureRequest) -> Iterator[EmulatedAgent]:
    started = start_agent(EmulatedOptions(capacity=16 << 20, link=request.param))
    started.config = DriverConfig(device_options={"link": request.param})  # type: ignore[attr-defined]
    yield started
    started.close()


@pytest.fixture
def config(agent: EmulatedAgent) -> DriverConfig:
    found: DriverConfig = agent.config  # type: ignore[attr-defined]
    return found


@pytest.fixture
def dpu(agent: EmulatedAgent, config: DriverConfig) -> Iterator[SyncDpu]:
    with host_driver.connect_sync(agent.control, config=config) as connected:
        yield connected


def stores_and_retrieves(dpu: SyncDpu, seed: int) -> bool:
    """Whether blocks come back as they were, with copies and without."""
    keys, blocks = chain(dpu, 8, first_token=1000 * seed), payload(8, seed=seed)
    assert dpu.store(keys, blocks).ok.all()
    into = dpu.alloc(8 * BLOCK).reshape(8, BLOCK)
    copied = np.zeros((8, BLOCK), np.uint8)
    assert dpu.retrieve(keys, into).ok.all()
    assert dpu.retrieve(keys, copied).ok.all()
    dpu.free(into)
    return bool((into == blocks).all() and (copied == blocks).all())


@pytest.mark.slow
def test_every_call_in_a_child_names_the_fork_and_the_parent_goes_on(dpu: SyncDpu) -> None:
    keys, blocks = chain(dpu, 4), payload(4)
    into = dpu.alloc(4 * BLOCK).reshape(4, BLOCK)
    begun = dpu.begin_store(keys, blocks)
    calls: list[Callable[[], object]] = [
        lambda: dpu.store(keys, blocks),
        lambda: dpu.retrieve(keys, into),
        lambda: dpu.match(keys),
        lambda: dpu.match_each([keys]),
        lambda: dpu.exist(keys),
        lambda: dpu.delete(keys),
        lambda: dpu.begin_exist(keys),
        lambda: dpu.begin_retrieve(keys, into),
        lambda: dpu.alloc(64),
        lambda: dpu.register(np.zeros(64, np.uint8)),
        lambda: dpu.free(into),
        lambda: dpu.counters(),
        lambda: dpu.stats(),
    ]

    def misuse() -> None:
        for call in calls:
            with pytest.raises(SessionError, match=THE_FORK):
                call()
        if not begun.ended:
            with pytest.raises(SessionError, match=THE_FORK):
                begun.result()
        dpu.rouse()
        into[:] = 0xAB
        dpu.close()
        dpu.abandon()

    assert in_child(misuse) == 0
    begun.result()
    assert not into.any()
    assert stores_and_retrieves(dpu, 1)


def test_a_child_connects_for_itself(
    dpu: SyncDpu, agent: EmulatedAgent, config: DriverConfig
) -> None:
    def use_own() -> None:
        with host_driver.connect_sync(agent.control, config=config) as own:
            assert stores_and_retrieves(own, 2)

    assert in_child(use_own) == 0
    assert dpu.match(chain(dpu, 8, first_token=2000)) == 8
    assert stores_and_retrieves(dpu, 3)


@pytest.mark.slow
def test_children_are_forked_while_other_threads_are_inside_calls(dpu: SyncDpu) -> None:
    """The child ends at once, and no call of the parent notices."""
    ended, wrong = threading.Event(), []

    def use(seed: int) -> None:
        while not ended.is_set():
            if not stores_and_retrieves(dpu, seed):
                wrong.append(seed)

    threads = [threading.Thread(target=use, args=(seed,)) for seed in (5, 6)]
    for thread in threads:
        thread.start()
    try:
        statuses = [in_child(dpu.close) for _ in range(10)]
    finally:
        ended.set()
    for thread in threads:
        thread.join()
    assert statuses == [0] * 10
    assert not wrong


@pytest.mark.slow
def test_an_asynchronous_connection_is_left_to_the_parent_too(
    agent: EmulatedAgent, config: DriverConfig
) -> None:
    async def use(dpu: host_driver.Dpu) -> int:
        return await dpu.match(chain(dpu, 1, first_token=7))

    async def misuse(dpu: host_driver.Dpu) -> None:
        with pytest.raises(SessionError, match=THE_FORK):
            await use(dpu)
        with pytest.raises(SessionError, match=THE_FORK):
            await dpu.stats()
        await dpu.close()

    loop = asyncio.new_event_loop()
    dpu = loop.run_until_complete(host_driver.connect(agent.control, config=config))
    try:
        assert in_child(lambda: asyncio.run(misuse(dpu))) == 0
        assert loop.run_until_complete(use(dpu)) == 0
    finally:
        loop.run_until_complete(dpu.close())
        loop.close()


_inherited: list[SyncDpu] = []


def use_inherited() -> int:
    """In a worker of a pool."""
    return _inherited[0].match([bytes(32)])


def attach(control: str, config: DriverConfig) -> int:
    """In a worker of a pool."""
    with host_driver.connect_sync(control, config=config) as dpu:
        return dpu.match(chain(dpu, 8, first_token=4000))


@pytest.mark.slow
def test_a_pool_hears_that_its_workers_were_forked(dpu: SyncDpu) -> None:
    _inherited[:] = [dpu]
    with ProcessPoolExecutor(1, get_context("fork")) as pool:
        error = pool.submit(use_inherited).exception(60)
    assert isinstance(error, SessionError)
    assert re.search(THE_FORK, str(error))
    _inherited.clear()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_workers_of_any_pool_connect_with_the_settings_of_the_parent(
    method: str, dpu: SyncDpu, agent: EmulatedAgent, config: DriverConfig
) -> None:
    assert stores_and_retrieves(dpu, 4)
    with ProcessPoolExecutor(1, get_context(method)) as pool:
        assert pool.submit(attach, agent.control, config).result(120) == 8


PROGRAM = """
import os, sys
import host_driver

with host_driver.connect_sync("emulated:?capacity=16MiB&link=" + sys.argv[1]) as dpu:
    if (pid := os.fork()) == 0:
        sys.exit(0)  # leaves the block, and the interpreter ends in its usual way
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    print(status, dpu.match([bytes(32)]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("link", ["udp", "pcie"])
def test_a_child_that_exits_stops_neither_session_nor_private_agent(link: str) -> None:
    assert output_of(PROGRAM, link) == "0 0\n"


AFTER_A_CLOSE = """
import os, sys
import host_driver

sys.unraisablehook = lambda failure: print(failure.exc_value, flush=True)
with host_driver.connect_sync("emulated:?capacity=16MiB") as dpu:
    pass
if os.fork() == 0:
    os._exit(0)
os.wait()
"""


@pytest.mark.slow
def test_a_closed_connection_does_not_disturb_a_fork() -> None:
    assert output_of(AFTER_A_CLOSE) == ""
