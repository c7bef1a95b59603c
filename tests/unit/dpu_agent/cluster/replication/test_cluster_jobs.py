"""Jobs overlap up to a limit, and none outlasts its block."""

import asyncio

import pytest

from dpu_agent.cluster.replication.jobs import Jobs
from tests.support.waiting import until


class Work:
    def __init__(self):
        self.running, self.started, self.may_end = 0, 0, asyncio.Event()

    async def job(self):
        self.running, self.started = self.running + 1, self.started + 1
        try:
            await self.may_end.wait()
        finally:
            self.running -= 1

    async def five(self):
        async with Jobs(3) as jobs:
            for _ in range(5):
                await jobs.start(self.job)


async def test_jobs_overlap_up_to_their_limit_and_the_block_waits_for_all():
    block = asyncio.ensure_future((work := Work()).five())
    await until(lambda: work.running == 3)
    work.may_end.set()
    await block
    assert (work.started, work.running) == (5, 0)


async def test_a_cancelled_block_ends_its_jobs():
    block = asyncio.ensure_future((work := Work()).five())
    await until(lambda: work.running == 3)
    block.cancel()
    await asyncio.wait([block])
    assert (work.started, work.running) == (3, 0)


async def test_an_error_of_one_job_ends_the_others_and_is_raised():
    work = Work()

    async def fail():
        raise ValueError("planted")

    async def both():
        async with Jobs(3) as jobs:
            await jobs.start(work.job)
            await jobs.start(fail)

    with pytest.raises(ValueError, match="planted"):
        await both()
    assert (work.started, work.running) == (1, 0)
