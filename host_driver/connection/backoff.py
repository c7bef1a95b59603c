"""Exponential back-off, counted in calls."""

from __future__ import annotations

MOST_SKIPS = 255


class Backoff:
    """Spaces the attempts at a shortcut while they fail."""

    def __init__(self) -> None:
        self._skips = self._skips_left = 0

    def is_due(self) -> bool:
        """Count a call, and return whether it should attempt the shortcut."""
        self._skips_left -= 1
        return self._skips_left < 0

    def note(self, *, has_worked: bool) -> None:
        """Record the outcome of an attempt. A single failure skips no call."""
        self._skips_left = 0 if has_worked else self._skips
        self._skips = 0 if has_worked else min(2 * self._skips + 1, MOST_SKIPS)
