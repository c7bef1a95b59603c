"""Lookups run in the thread that fetches their results, because a thread switch costs more."""

from __future__ import annotations

import contextlib
import itertools
import logging
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import LinkCall
from host_driver.integrations.lmcache.object_keys import KeyMaker, ObjectKey
from host_driver.integrations.lmcache.results import Results
from kvlane.capsule import KeyArray

Found = NDArray[np.bool_]
"""For each key, whether it is stored."""
Task = tuple[int, Sequence[ObjectKey]]
"""A lookup's number and keys."""

_logger = logging.getLogger(__name__)


class Lookups:
    """A thread-safe queue of lookups.

    ``submit`` signals the descriptor at once. The next ``fetch`` sends all queued lookups and waits
    a few milliseconds. If the agent is slower, a thread waits for it and signals again.
    """

    def __init__(
        self,
        maker: KeyMaker,
        find: Callable[[KeyArray], LinkCall[Found | None]],
        note: Callable[[KeyArray, Found], None],
        rouse: Callable[[], None],
    ) -> None:
        """``rouse`` wakes the agent, ``find`` asks it, and ``note`` sees each answer first."""
        self.results: Results[Found] = Results()
        self._maker, self._find = maker, find
        self._note, self._rouse = note, rouse
        self._due: deque[Task] = deque()
        self._waiter = ThreadPoolExecutor(1, "kvlane-lookup")

    def submit(self, number: int, keys: Sequence[ObjectKey]) -> None:
        """Queue a lookup."""
        is_first = not self._due
        self._due.append((number, keys))
        # Signal every time: LMCache may have consumed the signal of an abandoned lookup.
        self.results.tell()
        if is_first:
            self._rouse()

    def fetch(self, number: int) -> Found | None:
        """Return a lookup's result once, or None while it runs."""
        if self._due:
            tasks = self._take_due()
            self._end(tasks, self._ask, tasks)
        return self.results.fetch(number)

    def close(self) -> None:
        """Wait for the running lookups."""
        self._waiter.shutdown()
        self.results.close()

    def _take_due(self) -> list[Task]:
        tasks: list[Task] = []
        with contextlib.suppress(IndexError):  # another thread took the last task
            while self._due:
                tasks.append(self._due.popleft())
        return tasks

    def _end(self, tasks: Sequence[Task], work: Callable[..., Found | None], *told: Any) -> None:
        """Split the result of ``work`` among the tasks; None means that it comes later."""
        try:
            found = work(*told)
        except Exception:
            # Report misses, or LMCache would wait forever.
            _logger.exception("kvlane: a lookup of LMCache failed")
            found = np.zeros(sum(len(keys) for _, keys in tasks), np.bool_)
        if found is None:
            return
        ends = itertools.accumulate(len(keys) for _, keys in tasks)
        spans = zip(tasks, ends, strict=True)
        self.results.add({number: found[end - len(keys) : end] for (number, keys), end in spans})

    def _ask(self, tasks: Sequence[Task]) -> Found | None:
        objects = [key for _, keys in tasks for key in keys]
        if not objects:
            return np.zeros(0, np.bool_)
        packed = self._maker.keys_of(objects)
        call = self._find(packed)
        if call.ended:
            return self._answer(packed, call)
        self._waiter.submit(self._end, tasks, self._answer, packed, call)
        return None

    def _answer(self, packed: KeyArray, call: LinkCall[Found | None]) -> Found:
        found = call.result()
        if found is None:
            return np.zeros(len(packed), np.bool_)
        self._note(packed, found)
        return found
