"""Callers share one drain, which outlasts them."""

import asyncio
from types import SimpleNamespace

import pytest

from dpu_agent.cluster.replication.drain import Drain
from dpu_agent.cluster.replication.handover import HandedOver
from tests.support.waiting import until


class Member:
    def __init__(self):
        self.drain = Drain(SimpleNamespace(spawn=asyncio.ensure_future))
        self.begun, self.may_end = [], asyncio.Event()

    async def call(self, *, leaves=False):
        async def work():
            self.begun.append(leaves)
            await self.may_end.wait()
            return HandedOver(taken=len(self.begun))

        if not self.drain.covers(leaves=leaves):
            self.drain.begin(work, leaves=leaves)
        return await self.drain.result()


@pytest.mark.parametrize(
    ("first", "second", "begun"),
    [(False, False, [False]), (True, False, [True]), (False, True, [False, True])],
)
async def test_a_second_caller_attaches_unless_it_asks_for_more(first, second, begun):
    member = Member()
    calls = [asyncio.ensure_future(member.call(leaves=first))]
    await until(lambda: member.begun)
    calls.append(asyncio.ensure_future(member.call(leaves=second)))
    await asyncio.sleep(0)
    await until(lambda: member.begun == begun)
    member.may_end.set()
    assert await asyncio.gather(*calls) == [HandedOver(taken=len(begun))] * 2
    assert member.begun == begun


async def test_a_drain_that_fails_without_a_caller_says_so():
    async def fail():
        raise OSError("planted")

    (drain := Member().drain).begin(fail, leaves=False)
    await until(lambda: drain.figures() == {"drain_failed": 1})
