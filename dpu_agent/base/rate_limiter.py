"""The limit on the byte rate of background work, such as demotions and backups. It does no I/O."""

from __future__ import annotations

from kvlane.errors import ConfigError

UNLIMITED = 0
_NS_PER_S = 1_000_000_000


class RateLimiter:
    """A token bucket. It may go into debt, so that work larger than the bucket passes too.

    A caller that can rest uses ``charge``. One that cannot asks ``is_open``, and then calls
    ``take``. One thread may call.
    """

    def __init__(self, now_s: float, burst_s: float = 0.0) -> None:
        """A pause earns the bytes of up to ``burst_s``, so that slow steps lower no average."""
        self._filled_ns: int | None = round(now_s * _NS_PER_S)
        self._burst_s, self._bytes_per_s = burst_s, UNLIMITED
        self._earned_bytes = 0.0

    @classmethod
    def full(cls, bytes_per_s: int) -> RateLimiter:
        """Return a limiter of one rate, which holds the bytes of a second and begins with them."""
        if bytes_per_s < 0:
            raise ConfigError(f"a rate must be 0 (no limit) or more, not {bytes_per_s}")
        limiter = cls(0, burst_s=1.0)
        limiter._filled_ns = None
        limiter._earned_bytes = limiter._bytes_per_s = bytes_per_s
        return limiter

    def charge(self, nbytes: int, bytes_per_s: int, now_s: float) -> float:
        """Add bytes, and return the time until which their sender must rest.

        The rate may change from call to call, and 0 is no limit.
        """
        if bytes_per_s == UNLIMITED:
            return now_s
        self._bytes_per_s = bytes_per_s
        self._refill(round(now_s * _NS_PER_S))
        self.take(nbytes)
        return now_s - self._earned_bytes / bytes_per_s

    def is_open(self, now_ns: int) -> bool:
        """Return whether more work may begin. The time must not decrease."""
        if self._bytes_per_s == UNLIMITED:
            return True
        self._refill(now_ns)
        return self._earned_bytes > 0

    def take(self, nbytes: int) -> None:
        """Add the bytes of work that ``is_open`` has allowed."""
        if self._bytes_per_s != UNLIMITED:
            self._earned_bytes -= nbytes

    def opens_in_ns(self) -> int:
        """Return the time from the last ``is_open`` until the debt is paid; 0 without one."""
        if self._bytes_per_s == UNLIMITED or self._earned_bytes > 0:
            return 0
        return int(-self._earned_bytes / self._bytes_per_s * _NS_PER_S) + 1

    def _refill(self, now_ns: int) -> None:
        if self._filled_ns is not None:
            gained_bytes = self._bytes_per_s * float(now_ns - self._filled_ns) / _NS_PER_S
            most_bytes = self._bytes_per_s * self._burst_s
            self._earned_bytes = min(self._earned_bytes + gained_bytes, most_bytes)
        self._filled_ns = now_ns
