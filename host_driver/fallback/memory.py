"""The caller's registered memory, which outlasts a connection's sessions."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.config import require_whole
from host_driver.connection.session import Session
from host_driver.connection.switch import LOSSES
from host_driver.operations.buffers import BlockList, view_of
from host_driver.regions.table import CALLER_REGIONS, Region
from kvlane.errors import CapacityError, ConfigError


class LastingMemory:
    """Registers the same memory with each session.

    With ``only_staging_bytes`` it registers none. On the pcie link, a frozen agent finishes its
    copy when it resumes, however late; it then reaches only the staging of its own session.
    """

    def __init__(self, only_staging_bytes: int | None) -> None:
        self._only_staging_bytes = only_staging_bytes
        self._views: dict[int, NDArray[Any]] = {}
        self._sessions: list[Session] = []
        """The present session, and those that the connection has left but not closed yet."""
        self._lock = threading.Lock()

    def attach(self, session: Session) -> None:
        """Register all memory with a new session."""
        with self._lock:
            if self._only_staging_bytes is not None:
                session.require_reachable = self.require_reachable
            else:
                for view in self._views.values():
                    session.memory.register(view)
                self._sessions.append(session)

    def detach(self, session: Session) -> None:
        """Forget a session that is closed."""
        with self._lock:
            self._sessions = [each for each in self._sessions if each is not session]

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Return zeroed memory that stays registered through all outages."""
        require_whole("nbytes", nbytes)
        self.register(memory := np.zeros(max(nbytes, 0), np.uint8))
        return memory

    def register(self, memory: Any) -> None:
        """Add memory. The checks also hold during an outage, so that each session takes it."""
        view = view_of(memory, "memory", writable=True)
        with self._lock:
            if not view.nbytes or any(np.may_share_memory(view, v) for v in self._views.values()):
                raise ConfigError("memory is empty or registered already; register each byte once")
            if len(self._views) >= CALLER_REGIONS:
                raise CapacityError("too many regions are registered; register a few large ones")
            for session in self._sessions:
                try:
                    session.memory.register(view)
                except LOSSES:
                    if session.why_ended() is None:
                        raise
            self._views[view.ctypes.data] = view

    def forget_all(self) -> None:
        """Drop all views; the last session has ended."""
        with self._lock:
            self._views.clear()

    def forget(self, memory: Any) -> list[tuple[Session, Region]]:
        """Remove memory; ``release`` must follow."""
        with self._lock:
            if self._views.pop(view_of(memory, "memory", writable=True).ctypes.data, None) is None:
                raise ConfigError(
                    "this memory is not registered; pass the array of alloc or register"
                )
            regions = []
            for session in self._sessions:
                with suppress(ConfigError):  # the session has closed its regions itself
                    regions.append((session, session.memory.forget(memory)))
        return regions

    def release(self, region: list[tuple[Session, Region]]) -> None:
        """Deregister forgotten memory; no transfer touches it afterwards."""
        for session, its_region in region:
            with suppress(*LOSSES):
                session.memory.release(its_region)

    def require_reachable(self, blocks: BlockList) -> None:
        """Refuse a buffer that a session would register because it exceeds the staging."""
        most_bytes = self._only_staging_bytes
        if most_bytes is not None and blocks.lengths.max(initial=0) > most_bytes:
            raise ConfigError("with a fallback on shm, a buffer must fit staging_bytes; raise it")
