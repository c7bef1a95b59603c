"""Empties LMCache's memory after a clear, and tells which objects cannot stem from before it.

The adapter cannot empty the engines' caches. But a prompt whose first chunk it had never seen
builds on nothing in them.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any

from host_driver.integrations.callers import nearest_caller
from host_driver.integrations.lmcache.object_keys import ObjectKey

_MOST_HASHES = 1 << 18

_logger = logging.getLogger(__name__)


class MemoryClears:
    """Empties LMCache's memory before its next lookup. Create this while it makes the adapter."""

    def __init__(self, told: Callable[[], int]) -> None:
        """``told`` gives the links' generation."""
        self._told, self._generation = told, told()
        self._lock = threading.Lock()
        self._locked: list[ObjectKey] = []
        """Objects from before the clear that requests were still reading."""
        self._manager = manager = nearest_caller("StorageManager", "lmcache")
        if manager is None:
            return
        look_up = manager.submit_prefetch_task

        @wraps(look_up)
        def follow_and_look_up(*args: Any, **kwargs: Any) -> Any:
            self._follow()
            return look_up(*args, **kwargs)

        manager.submit_prefetch_task = follow_and_look_up

    def _follow(self) -> None:
        with self._lock:
            if (told := self._told()) > self._generation:
                self._generation = told
                self._manager.clear()
                self._locked = [key for objects in self._objects() for key in list(objects)]
            elif self._locked:
                self._manager.delete_l1_keys(self._locked)
                left = self._objects()
                self._locked = [key for key in self._locked if any(key in each for each in left)]

    def _objects(self) -> list[dict[ObjectKey, Any]]:
        return [memory._objects for memory in self._manager._l1_managers_by_id.values()]


class _Recent:
    """A set that keeps at least the last ``_MOST_HASHES`` additions, and at most twice as many."""

    def __init__(self) -> None:
        self._newer, self._older = set[bytes](), set[bytes]()

    def __bool__(self) -> bool:
        return bool(self._newer)

    def __contains__(self, chunk_hash: bytes) -> bool:
        return chunk_hash in self._newer or chunk_hash in self._older

    def add(self, hashes: Sequence[bytes]) -> None:
        if len(self._newer) >= _MOST_HASHES:
            self._newer, self._older = set(), self._newer
        self._newer.update(hashes)


class NewPrompts:
    """Any thread may call."""

    def __init__(self, told: Callable[[], int]) -> None:
        """``told`` gives the links' generation."""
        self._told, self._generation = told, told()
        self._lock = threading.Lock()
        self._firsts = _Recent()
        """The first chunks of all prompts."""
        self._new: _Recent | None = None
        """After a clear, the chunks of the prompts that have begun since."""

    def note_lookup(self, keys: Sequence[ObjectKey]) -> None:
        """Record a prompt. LMCache looks up all of it, also the chunks that it has."""
        if not keys:
            return
        first = keys[0].chunk_hash
        with self._lock:
            self._follow()
            if self._new is not None and (first in self._new or first not in self._firsts):
                self._new.add([each.chunk_hash for each in keys])
            self._firsts.add([first])

    def generation_of(self, keys: Sequence[ObjectKey]) -> int:
        """Return the generation of a store; 0 if an object may be from before the last clear."""
        with self._lock:
            self._follow()
            if (new := self._new) is None:
                self._firsts.add([each.chunk_hash for each in keys[:1]])
            elif not all(each.chunk_hash in new for each in keys):
                return 0
            return self._generation

    def _follow(self) -> None:
        if (told := self._told()) > self._generation:
            self._generation = told
            if self._firsts:
                self._new = _Recent()
                _logger.warning(
                    "kvlane: the agent's objects were cleared, so only prompts with a new first "
                    "chunk are stored; reset the engines' caches, and restart LMCache's server"
                )
