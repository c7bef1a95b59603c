"""Refusals of one kind, which a counter, the log and a condition show."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable

from kvlane.base.text.plain_text import plain_text

_LINGERS_S = 300
_MOST_NAMED = 8
_LOG_WINDOW_S = 10.0
"""The log gets at most ``_MOST_NAMED`` lines in this time."""
_log = logging.getLogger(__name__)


class Refusals:
    """Any thread may note a refusal. Anyone can cause one, so memory and log stay bounded."""

    def __init__(self, condition: str, now_s: Callable[[], float] = time.monotonic) -> None:
        self._condition, self._now_s = condition, now_s
        self.count = 0
        self._latest: dict[str, tuple[float, str]] = {}
        """The time and the text of each caller's last refusal, oldest first."""
        self._logged_at_s = deque([float("-inf")], _MOST_NAMED)
        self._lock = threading.Lock()

    def note(self, caller: str, detail: str, count: int = 1) -> None:
        """Count refusals; ``detail`` says where or why."""
        text, now_s = plain_text(f"{caller} {detail}"), self._now_s()
        with self._lock:
            self.count += count
            is_new = self._latest.pop(caller, None) is None
            self._latest[caller] = now_s, text
            if len(self._latest) > _MOST_NAMED:
                del self._latest[next(iter(self._latest))]
            if not is_new or now_s < self._logged_at_s[0] + _LOG_WINDOW_S:
                return
            self._logged_at_s.append(now_s)
        _log.warning("refused: %s", text)

    def causes(self) -> dict[str, str]:
        """Return the condition, which names the last refused callers of the past five minutes."""
        since_s = self._now_s() - _LINGERS_S
        with self._lock:
            self._latest = {who: last for who, last in self._latest.items() if last[0] > since_s}
            texts = [text for _, text in self._latest.values()]
        return {self._condition: f"the agent has refused {', and '.join(texts)}"} if texts else {}
