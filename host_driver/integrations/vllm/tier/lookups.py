"""The lookups of the secondary tier. A thread asks the agent; no call waits.

A waiting request's answers stay current: its misses that matter are checked again and again, and
once one of them is stored, all its misses are looked up anew.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import chain, compress

_CHECK_EVERY_S = 0.1

AreStored = Callable[[Sequence[bytes]], Iterable[bool]]

_logger = logging.getLogger(__name__)


@dataclass(eq=False, slots=True)
class _Request:
    """The answers to one request's lookups, given or pending."""

    answers: dict[bytes, bool | None] = field(default_factory=dict)
    """None while the agent is asked."""
    watched: set[bytes] = field(default_factory=set)
    """The misses that end its hit."""
    lost: set[bytes] = field(default_factory=set)
    """The blocks whose load has failed. Promising one again could make vLLM load it for ever."""


_Question = dict[_Request, list[bytes]]


class TierLookups:
    """One thread calls at a time."""

    def __init__(self, look_up: AreStored, check: AreStored) -> None:
        """Both ask the agent, within a deadline. ``check`` leaves its hit rate alone."""
        self._look_up, self._check = look_up, check
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="kvlane-exist")
        self._requests: dict[str, _Request] = {}
        self._unsent: _Question = {}
        self._sent: deque[tuple[_Question, Future[set[bytes]]]] = deque()
        self._checking: Future[set[bytes]] | None = None
        self._next_check_s = 0.0

    def lookup(self, request_id: str, name: bytes) -> bool | None:
        """Return whether the agent has a block, or None until ``ask`` has brought the answer."""
        self._take_answers()
        if (request := self._requests.get(request_id)) is None:
            request = self._requests[request_id] = _Request()
        if name in request.lost:
            return False
        if name not in request.answers:
            request.answers[name] = None
            self._unsent.setdefault(request, []).append(name)
        if (answer := request.answers[name]) is False:
            request.watched.add(name)
        return answer

    def ask(self) -> None:
        """Send a step's lookups together, and check the misses of the waiting requests."""
        self._take_answers()
        if self._checking is not None and self._checking.done():
            self._renew(self._checking.result())
            self._checking = None
        if self._unsent:
            self._send(self._unsent, self._look_up)
            self._unsent = {}
        if self._checking is None and time.monotonic() >= self._next_check_s:
            self._next_check_s = time.monotonic() + _CHECK_EVERY_S
            if watched := [list(each.watched) for each in self._requests.values() if each.watched]:
                self._checking = self._thread.submit(_found_by, self._check, watched)

    def note_lost(self, names: Collection[bytes]) -> None:
        """Never promise these blocks again to the requests that have asked for them."""
        for request in self._requests.values():
            request.lost.update(name for name in names if name in request.answers)
            request.watched -= request.lost

    def forget(self, request_ids: Iterable[str]) -> None:
        """Drop the answers of requests that run or have ended. Later lookups ask anew."""
        for request_id in request_ids:
            self._requests.pop(request_id, None)

    def forget_all(self) -> None:
        """Drop all answers, also those that are under way."""
        self._requests.clear()
        self._unsent.clear()
        self._sent.clear()

    def close(self) -> None:
        """End the thread."""
        self._thread.shutdown(cancel_futures=True)

    def _send(self, question: _Question, are_stored: AreStored) -> None:
        found = self._thread.submit(_found_by, are_stored, list(question.values()))
        self._sent.append((question, found))

    def _take_answers(self) -> None:
        while self._sent and self._sent[0][1].done():
            question, answer = self._sent.popleft()
            found = answer.result()
            for request, names in question.items():
                request.answers.update((name, name in found) for name in names)
                # vLLM may read the answers only much later, when the request's turn comes.
                misses = [name for name in names if name not in found and name not in request.lost]
                request.watched.update(misses[:1])

    def _renew(self, arrived: set[bytes]) -> None:
        """Ask for misses again, by a check, because the hit rate has counted them."""
        question: _Question = {}
        for request in self._requests.values():
            if not request.watched.isdisjoint(arrived):
                request.watched.clear()
                misses = [name for name, answer in request.answers.items() if answer is False]
                request.answers.update(dict.fromkeys(misses))
                question[request] = misses
        if question:
            self._send(question, self._check)


def _found_by(are_stored: AreStored, lists: Iterable[Sequence[bytes]]) -> set[bytes]:
    names = list(dict.fromkeys(chain.from_iterable(lists)))
    try:
        return set(compress(names, are_stored(names)))
    except Exception:
        # An exception in the future would crash vLLM's scheduler.
        _logger.exception("kvlane: blocks were not looked up")
        return set()
