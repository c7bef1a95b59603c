"""An event loop drives a deep queue, and the poller's thread takes over when it does not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from unittest.mock import patch

import pytest

import host_driver
from host_driver import Dpu, DriverConfig
from host_driver.command_queue.poller import Poller
from host_driver.connection.loop_turns import DEEP_OPERATIONS
from host_driver.emulated import EmulatedAgent, EmulatedOptions
from tests.support.driver_calls import BLOCK, chain, frozen, payload, start_agent
from tests.support.waiting import wait_until

HOUR_MS = 3_600_000.0


@pytest.fixture(scope="module")
def agent() -> Iterator[EmulatedAgent]:
    started = start_agent(EmulatedOptions(capacity=32 << 20, block_bytes=BLOCK, link="pcie"))
    yield started
    started.close()


@pytest.fixture
def asleep(monkeypatch: pytest.MonkeyPatch) -> set[Poller]:
    """The idle pollers whose threads sleep, for so long that a lost wake-up shows."""
    pollers: set[Poller] = set()
    sleep = Poller._sleep

    def sleep_visibly(poller: Poller, timeout_ms: float) -> None:
        if timeout_ms == HOUR_MS:
            pollers.add(poller)
        sleep(poller, timeout_ms)
        pollers.discard(poller)

    monkeypatch.setattr("host_driver.command_queue.poller.IDLE_WAIT_MS", HOUR_MS)
    monkeypatch.setattr(Poller, "_sleep", sleep_visibly)
    return pollers


@pytest.fixture
async def dpu(agent: EmulatedAgent, asleep: set[Poller]) -> AsyncIterator[Dpu]:
    config = DriverConfig(device_options={"link": "pcie"})
    async with await host_driver.connect(agent.control, config=config) as connected:
        await connected.store(chain(connected, DEEP_OPERATIONS), payload(DEEP_OPERATIONS))
        yield connected


LENGTHS = list(range(1, DEEP_OPERATIONS + 1))


def deep_calls(dpu: Dpu) -> asyncio.Future[list[int]]:
    keys = chain(dpu, DEEP_OPERATIONS)
    return asyncio.gather(*(dpu.match(keys[:length]) for length in LENGTHS))


def stall_until_idle(dpu: Dpu, asleep: set[Poller]) -> None:
    poller = dpu._session.poller
    wait_until(lambda: not poller.open_operations and not poller._is_woken and poller in asleep)


async def test_the_loop_hands_a_silent_queue_back(dpu: Dpu, agent: EmulatedAgent) -> None:
    poller = dpu._session.poller
    with patch.object(poller, "lend", wraps=poller.lend) as lend:
        with frozen(agent.pid):
            calls = deep_calls(dpu)
            for _ in range(50):
                await asyncio.sleep(0)
        assert await calls == LENGTHS
    assert 0 < lend.call_count < 10


async def test_calls_go_on_while_the_loop_stalls(
    dpu: Dpu, agent: EmulatedAgent, asleep: set[Poller]
) -> None:
    with frozen(agent.pid):
        calls = deep_calls(dpu)
        for _ in range(2):
            await asyncio.sleep(0)
    stall_until_idle(dpu, asleep)
    # Begun by hand, so that no turn comes between the two stalls.
    late = dpu.match(chain(dpu, 1))
    ended = late.send(None)
    stall_until_idle(dpu, asleep)
    await asyncio.wait([ended])
    late.close()
    assert await calls == LENGTHS


async def test_several_loops_share_a_client(dpu: Dpu) -> None:
    async def work() -> None:
        for _ in range(30):
            assert await deep_calls(dpu) == LENGTHS

    await asyncio.gather(work(), *(asyncio.to_thread(asyncio.run, work()) for _ in range(2)))
