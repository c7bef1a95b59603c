"""The way back to RDMA for a session that a late link or a reset has put on another transport."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from host_driver.connection.opening import Opening
from host_driver.connection.session import Session
from kvlane.errors import KvlaneError

_FIRST_PAUSE_S = 2.0
_LONGEST_PAUSE_S = 300.0
_logger = logging.getLogger(__name__)


class RdmaReturn:
    """Tries after pauses that double, in a thread: a port on another network fails in seconds."""

    def __init__(self, new_opening: Callable[[], Opening]) -> None:
        self._new_opening = new_opening
        self._opening: Opening | None = None
        self._opened: Session | None = None
        self._has_ended = threading.Event()
        self._pause_s = _FIRST_PAUSE_S
        self._try_at_s = time.monotonic() + self._pause_s

    def look(self) -> Session | None:
        """Begin a try if it is time. Return the session of one that has succeeded."""
        if self._opening is None and time.monotonic() >= self._try_at_s:
            self._opening = self._new_opening()
            threading.Thread(None, self._try, "kvlane-rdma", (self._opening,), daemon=True).start()
        if not self._has_ended.is_set():
            return None
        self._has_ended.clear()
        self._pause_s = min(2 * self._pause_s, _LONGEST_PAUSE_S)
        self._try_at_s = time.monotonic() + self._pause_s
        opened = self._opened
        self._opening = self._opened = None
        return opened

    def _try(self, opening: Opening) -> None:
        try:
            self._opened = opening.run()
        except KvlaneError as error:
            _logger.debug("kvlane: staying without RDMA: %s", error)
        finally:
            self._has_ended.set()

    def close(self) -> None:
        """Give up a try whose session has not been taken."""
        if self._opening is not None:
            self._opening.abandon()
