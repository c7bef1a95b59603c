"""Keeps objects from before a clear out of LMCache's memory, and so out of the agent."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any
from uuid import uuid4

from host_driver.integrations.lmcache.object_keys import ObjectKey
from host_driver.integrations.lmcache.object_store import ObjectStore
from host_driver.integrations.lmcache_terms import MARK
from host_driver.integrations.private_parts.lmcache import LmcachePart

_logger = logging.getLogger(__name__)


class MemoryClears:
    """Empties LMCache's memory, and lets only engines write that have emptied their own cache.

    Create this while LMCache makes the adapter. Any thread may call.
    """

    def __init__(self, store: ObjectStore) -> None:
        self._store, self._generation = store, store.generation()
        self._name = f"{MARK}:{uuid4().hex}"
        self._lock = threading.Lock()
        self._old: set[ObjectKey] = set()
        """Objects from before the clear that requests are still reading or writing."""
        self._request = threading.local()
        """Its ``marks`` are those of the request that the thread serves."""
        self.refused_objects = 0
        """Objects that engines without the plugin were not allowed to write."""
        # LMCache's benchmark makes an adapter without either, and its replay of a trace no server.
        server = next(LmcachePart.SERVER.callers(), None)
        self._manager: Any = None
        if server is not None or any(LmcachePart.MANAGER.callers()):
            self._manager = LmcachePart.MANAGER.caller()
            LmcachePart.LOOK_UP.wrap(self._look_up_new, self._manager)
            LmcachePart.RESERVE.wrap(self._reserve_new, self._manager)
        if server is not None:
            # On the class: the server makes this module after its adapters, and binds it at once.
            LmcachePart.FEATURES.wrap(self._list_with_mark)
            LmcachePart.RESOLVE.wrap(self._note_and_resolve, server)

    def generation_of(self, keys: Sequence[ObjectKey]) -> int:
        """Return the generation of a store; 0 if an object is from before the last clear."""
        with self._lock:
            self._follow()
            return 0 if self._old and not self._old.isdisjoint(keys) else self._generation

    def _look_up_new(self, look_up: Any, spec: Any, *args: Any, **kwargs: Any) -> Any:
        with self._lock:
            self._follow()
            if self._old:
                spec = replace(spec, key_groups=list(map(self._hide_old, spec.key_groups)))
        return look_up(spec, *args, **kwargs)

    def _reserve_new(self, reserve: Any, keys: list[ObjectKey], *args: Any, **kwargs: Any) -> Any:
        """LMCache words a refusal too, because the form of the result differs by release."""
        with self._lock:
            self._follow()
            return reserve(keys if self._admit(len(keys)) else [], *args, **kwargs)

    def _list_with_mark(self, list_features: Any, module: Any) -> list[str]:
        return [*list_features(module), self._mark(self._store.generation())]

    def _note_and_resolve(self, resolve: Any, key: Any, *args: Any, **kwargs: Any) -> Any:
        self._request.marks = (key.request_configs or {}).get(MARK)
        return resolve(key, *args, **kwargs)

    def _mark(self, generation: int) -> str:
        return f"{self._name}:{generation}"

    def _admit(self, count: int) -> bool:
        """Decide whether the thread's request may write its ``count`` objects."""
        if marks := getattr(self._request, "marks", None):
            return self._mark(self._generation) in marks
        if not self._store.was_cleared():
            return True
        if not self.refused_objects:
            _logger.error(
                "kvlane: an engine without kvlane's plugin may hold objects from before a clear, "
                "so it stores nothing; install kvlane beside vLLM and restart it, or give SGLang "
                "kvlane's own backend"
            )
        self.refused_objects += count
        self._store.report_refused(count)
        return False

    def _hide_old(self, group: Any) -> Any:
        """Rename a lookup's old objects, so that they miss."""
        keys = [replace(k, chunk_hash=uuid4().bytes) if k in self._old else k for k in group.keys]
        return replace(group, keys=keys)

    def _follow(self) -> None:
        is_due = (told := self._store.generation()) > self._generation
        self._generation = told
        if is_due and self._manager is not None:
            self._manager.clear()
            self._old = self._held(lambda objects: objects)
        elif old := self._old:
            self._manager.delete_l1_keys(list(old))
            self._old = self._held(lambda objects: objects.keys() & old)

    def _held(self, choose: Callable[[Any], Any]) -> set[ObjectKey]:
        """Collect the chosen keys of the memory's objects, also of those being written."""
        held = set[ObjectKey]()
        for memory in self._manager._l1_managers_by_id.values():
            with memory._lock:
                held.update(choose(memory._objects), choose(memory._staging))
        return held
