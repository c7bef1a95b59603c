"""The supervisor logs, reports and restarts a failed loop."""

import asyncio

from dpu_agent.base.conditions import Conditions
from dpu_agent.base.supervisor import STEADY_S, LoopThread, Supervisor


class VirtualTime:
    def __init__(self):
        self.now_s, self.pauses_s = 0.0, []
        self.supervisor = Supervisor(lambda: self.now_s, self._sleep)

    async def _sleep(self, seconds):
        self.pauses_s.append(seconds)
        self.now_s += seconds

    def failing_after(self, *runs_s):
        """A loop that fails after each of these times, and then ends."""
        left = list(runs_s)

        async def loop():
            if left:
                self.now_s += left.pop(0)
                raise RuntimeError("can't start new thread")

        return loop


async def test_the_pause_doubles_up_to_a_limit_and_is_short_again_after_a_steady_run(caplog):
    time = VirtualTime()
    await time.supervisor.keep("backups", time.failing_after(*[0] * 7, STEADY_S, 0))
    assert time.pauses_s == [1, 2, 4, 8, 16, 30, 30, 1, 2]
    assert caplog.text.count("RuntimeError: can't start new thread") == 9


async def test_the_condition_names_all_failed_loops_until_they_are_steady():
    time = VirtualTime()
    conditions = Conditions(supervisor=time.supervisor)
    assert conditions.present == {}
    for name in ("conditions", "backups"):
        await time.supervisor.keep(name, time.failing_after(0))
    text = conditions.present["loop_failed"]
    assert all(word in text for word in ("'conditions'", "new thread", "'backups'", "see the log"))
    time.now_s += STEADY_S - 0.5
    assert "'conditions'" not in conditions.present["loop_failed"]
    time.now_s += 1
    assert conditions.present == {}


async def test_a_cancelled_loop_is_no_failure():
    supervisor, began, ended = Supervisor(), asyncio.Event(), asyncio.Event()

    async def loop():
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()

    supervisor.start("waits", loop)
    await began.wait()
    supervisor.cancel()
    await ended.wait()
    assert supervisor.causes() == {}


def thread_that_fails(times):
    runs = []

    def work():
        runs.append(None)
        if len(runs) <= times:
            raise RuntimeError("planted")

    return LoopThread("events", work), runs


async def test_a_failed_thread_is_logged_once_and_restarts(caplog):
    time, (thread, runs) = VirtualTime(), thread_that_fails(2)
    await time.supervisor.keep(thread.name, thread.watch)
    assert thread.join()
    assert (len(runs), time.pauses_s) == (3, [1, 2])
    assert caplog.text.count("RuntimeError: planted") == 2
    assert "'events'" in time.supervisor.causes()["loop_failed"]


def test_a_thread_that_is_dead_at_the_stop_is_logged_and_finishes_its_work(caplog):
    thread, runs = thread_that_fails(1)
    assert thread.join()
    assert (len(runs), caplog.text.count("RuntimeError: planted")) == (2, 1)
