"""Every task has one result, whatever becomes of its work."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence

import pytest

from host_driver.integrations.lmcache.tasks import Results, Worker
from tests.support.waiting import is_readable

LIMIT_S = 60


def wait_for(worker: Worker[int, int], count: int) -> dict[int, int]:
    """As LMCache does: sleep on the descriptor, then fetch."""
    fetched: dict[int, int] = {}
    while len(fetched) < count:
        assert is_readable(worker.results.event_fd, LIMIT_S)
        fetched |= worker.results.fetch_all()
    return fetched


class Work:
    """Records its tasks and, once released, multiplies each by ten; a three fails."""

    def __init__(self, *, fails_at_once: bool = False) -> None:
        self.steps: list[tuple[str, list[int]]] = []
        self.fails_at_once = fails_at_once
        self.begun, self.go_on = threading.Event(), threading.Event()

    def begin(self, tasks: Sequence[int]) -> Callable[[], Sequence[int]]:
        self.steps.append(("begin", list(tasks)))
        if self.fails_at_once and 3 in tasks:
            raise ValueError("not this one")
        return lambda: self.finish(tasks)

    def finish(self, tasks: Sequence[int]) -> Sequence[int]:
        self.begun.set()
        assert self.go_on.wait(LIMIT_S)
        self.steps.append(("finish", list(tasks)))
        if 3 in tasks:
            raise ValueError("not this one")
        return [task * 10 for task in tasks]

    @property
    def batches(self) -> list[list[int]]:
        return [tasks for step, tasks in self.steps if step == "begin"]


def worker_of(work: Work, most: int = 100) -> Worker[int, int]:
    """Tasks are numbers that weigh as much, and fail as their opposites."""
    return Worker("test", work.begin, lambda task: -task, abs, most)


def submit_all(worker: Worker[int, int], work: Work, tasks: Sequence[int]) -> None:
    """The first is under way before the others come."""
    worker.submit(tasks[0], tasks[0])
    assert work.begun.wait(LIMIT_S)
    for task in tasks[1:]:
        worker.submit(task, task)
    work.go_on.set()


def test_what_waits_is_done_together_up_to_a_weight() -> None:
    work = Work()
    worker = worker_of(work, most=12)
    submit_all(worker, work, [1, 4, 8, 5, 20, 2])
    assert wait_for(worker, 6) == {task: task * 10 for task in (1, 2, 4, 5, 8, 20)}
    assert work.batches == [[1], [4, 8], [5], [20], [2]]
    worker.close()


def test_what_waits_is_begun_before_the_last_has_ended() -> None:
    work = Work()
    worker = worker_of(work, most=1)
    submit_all(worker, work, [4, 5, 6])
    wait_for(worker, 3)
    assert work.steps.index(("begin", [6])) < work.steps.index(("finish", [5]))
    worker.close()


@pytest.mark.parametrize("fails_at_once", [True, False])
def test_one_task_that_cannot_be_done_spoils_no_others(fails_at_once: bool) -> None:  # 18 and 20
    work = Work(fails_at_once=fails_at_once)
    worker = worker_of(work)
    submit_all(worker, work, [1, 2, 3, 4])
    assert wait_for(worker, 4) == {1: 10, 2: 20, 3: -3, 4: 40}
    assert worker.results.fetch(3) is None
    worker.close()


def test_the_thread_ends_after_what_was_submitted() -> None:
    work = Work()
    work.go_on.set()
    worker = worker_of(work, most=1)
    for number in range(20):
        worker.submit(number, number)
    worker.close()
    assert sorted(task for batch in work.batches for task in batch) == list(range(20))


def test_results_close_their_descriptor_once() -> None:
    results: Results[int] = Results()
    number = results.event_fd
    with open(os.devnull) as other:
        results.close()
        os.dup2(other.fileno(), number)  # as the system does with the next file
        results.close()
        os.close(number)  # fails if it is closed already
