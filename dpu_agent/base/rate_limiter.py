"""The limit on the rate of background work, such as backups and drains. It does no I/O."""

from __future__ import annotations


class RateLimiter:
    """Gives each piece of work the time at which its bytes are paid. One thread may call."""

    def __init__(self, now_s: float, burst_s: float = 0.0) -> None:
        """A pause earns the bytes of up to ``burst_s``, so that slow steps lower no average."""
        self._charged_s, self._burst_s = now_s, burst_s
        self._owed_bytes = 0.0

    def charge(self, nbytes: int, bytes_per_s: int, now_s: float) -> float:
        """Add bytes, and return the time until which their sender must rest.

        The rate may change from call to call, and 0 is no limit.
        """
        if not bytes_per_s:
            return now_s
        paid_bytes = (now_s - self._charged_s) * bytes_per_s
        self._owed_bytes = max(self._owed_bytes - paid_bytes, -self._burst_s * bytes_per_s) + nbytes
        self._charged_s = now_s
        return now_s + self._owed_bytes / bytes_per_s
