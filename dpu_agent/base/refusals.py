"""Refusals of one kind, which a counter, the log and a condition show."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from kvlane.report.plain_text import plain_text

_LINGERS_S = 300
_MOST_NAMED = 4
_LOG_EVERY_S = 1.0
_log = logging.getLogger(__name__)


class Refusals:
    """Any thread may note a refusal. Anyone can cause one, so memory and log stay bounded."""

    def __init__(self, condition: str, now_s: Callable[[], float] = time.monotonic) -> None:
        self._condition, self._now_s = condition, now_s
        self.count = 0
        self._latest: dict[str, float] = {}
        """The time of the last refusals by their text, oldest first."""
        self._log_at_s = float("-inf")
        self._lock = threading.Lock()

    def note(self, text: str) -> None:
        """Count a refusal; the text says who was refused, and why."""
        text, now_s = plain_text(text), self._now_s()
        with self._lock:
            self.count += 1
            is_new = self._latest.pop(text, None) is None
            self._latest[text] = now_s
            if len(self._latest) > _MOST_NAMED:
                del self._latest[next(iter(self._latest))]
            if not is_new or now_s < self._log_at_s:
                return
            self._log_at_s = now_s + _LOG_EVERY_S
        _log.warning("refused: %s", text)

    def causes(self) -> dict[str, str]:
        """Return the condition, which names the last refusals of the past five minutes."""
        since_s = self._now_s() - _LINGERS_S
        with self._lock:
            self._latest = {text: at_s for text, at_s in self._latest.items() if at_s > since_s}
            texts = list(self._latest)
        return {self._condition: f"the agent has refused {', and '.join(texts)}"} if texts else {}
