"""Offers overlap within the limits on their number, their bytes and their rate."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from dpu_agent.cluster.replication.offer_window import MOST_OFFERS, OfferWindow

MIB = 1 << 20


class Sender:
    """The edge of a window, whose clock, rate and answers the test sets."""

    call_timeout_s = 2.0
    spawn = staticmethod(asyncio.ensure_future)

    def __init__(self, memory_bytes=32 << 30):
        self.node = SimpleNamespace(roster=SimpleNamespace(by_boot={}))
        self.window, self.time_s = OfferWindow(self, memory_bytes), 0.0
        self.in_flight, self.tasks, self.has_paid = {}, [], asyncio.Event()
        self.has_paid.set()

    def now_s(self):
        return self.time_s

    @asynccontextmanager
    async def paced(self, _nbytes):
        yield
        await self.has_paid.wait()

    async def _offer(self, boot, nbytes):
        with self.window.turn(boot):
            async with self.window.sending(boot, nbytes):
                self.in_flight[boot] = answer = asyncio.Event()
                await answer.wait()

    async def offer_to(self, count, nbytes=32 * MIB):
        self.tasks += [self.spawn(self._offer(boot, nbytes)) for boot in range(count)]
        return await self._settle()

    async def answer(self, count):
        """Answer the latest offers one by one, so that the first taker stays silent."""
        for _ in range(count):
            self.in_flight.popitem()[1].set()
            await self._settle()
        return len(self.in_flight)

    async def _settle(self):
        for _ in range(200):
            await asyncio.sleep(0)
        return len(self.in_flight)


@pytest.fixture
async def sender_with():
    made = []
    yield lambda *memory_bytes: made.append(Sender(*memory_bytes)) or made[-1]
    for sender in made:
        sender.has_paid.set()
        for task in sender.tasks:
            task.cancel()
        await asyncio.wait(sender.tasks)


async def test_quick_answers_widen_the_window_beside_a_silent_taker(sender_with):
    sender = sender_with()
    assert await sender.offer_to(100) == 4
    assert await sender.answer(30) == MOST_OFFERS
    assert 0 in sender.in_flight


async def test_late_answers_narrow_the_window(sender_with):
    sender = sender_with()
    await sender.offer_to(100)
    await sender.answer(30)
    sender.time_s += 1.5
    assert await sender.answer(MOST_OFFERS - 1) == 2


@pytest.mark.parametrize(("nbytes", "offers"), [(4 * MIB, 4), (8 * MIB, 2), (20 * MIB, 1)])
async def test_offers_pin_a_quarter_of_the_memory_or_one_block(sender_with, nbytes, offers):
    sender = sender_with(64 * MIB)
    await sender.offer_to(100, nbytes)
    assert await sender.answer(10) == offers


async def test_no_offer_begins_before_the_last_is_paid_for(sender_with):
    (sender := sender_with()).has_paid.clear()
    assert await sender.offer_to(100) == 1
    assert await sender.answer(1) == 0
