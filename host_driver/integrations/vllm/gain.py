"""The measured rates of loading and of prefill, and the time that loading has saved."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass

LEAST_PREFILL_TOKENS = 256
"""A shorter prefill shows the cost of a step, and not that of its tokens."""
_KEPT_SHARE = 0.75
"""The weight that earlier measurements keep with each new one."""
_STALE_AFTER_S = 60.0
"""An older rate of loading declines no load, so that a recovered agent is noticed."""


@dataclass(slots=True)
class _Rate:
    amount: float = 0.0
    seconds: float = 0.0

    def add(self, amount: float, seconds: float) -> None:
        self.amount = self.amount * _KEPT_SHARE + amount
        self.seconds = self.seconds * _KEPT_SHARE + seconds

    @property
    def per_s(self) -> float:
        """The rate, or 0 while it is unknown."""
        return self.amount / self.seconds if self.seconds else 0.0


@dataclass(slots=True)
class _Prefill:
    """The steps that compute one prompt, with the tokens of all their requests."""

    request_id: str
    end: int
    begun_s: float
    tokens: int = 0


class Gain:
    """Compares loading with computing. One prefill is timed at a time."""

    def __init__(self, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._clock_s = clock_s
        self._loading, self._computing = _Rate(), _Rate()
        self._measured_s = self._load_s = 0.0
        self._prefill: _Prefill | None = None
        self.loaded_tokens = 0

    def count_loads(self, nbytes: float, seconds: float) -> None:
        """Count the loads of one rank, failed ones included."""
        self._loading.add(nbytes, seconds)
        self._load_s += seconds
        self._measured_s = self._clock_s()

    def count_scheduled(self, request_id: str, start: int, end: int, step_tokens: int) -> None:
        """Count a step that computes a request from token ``start`` on, towards ``end``."""
        if self._prefill is None and end - start >= LEAST_PREFILL_TOKENS:
            self._prefill = _Prefill(request_id, end, self._clock_s())
        if self._prefill and self._prefill.request_id == request_id and start < self._prefill.end:
            self._prefill.tokens += step_tokens

    def count_computed(self, request_id: str, tokens: int, *, has_left: bool = False) -> None:
        """Note a request's completed tokens, and whether it has ended or was preempted."""
        if (prefill := self._prefill) and prefill.request_id == request_id:
            if tokens >= prefill.end:
                self._computing.add(prefill.tokens, self._clock_s() - prefill.begun_s)
            if tokens >= prefill.end or has_left:
                self._prefill = None

    def is_computing_faster(self, tokens: int, nbytes: int) -> bool:
        """Whether computing ``tokens`` is known to be faster than loading their bytes."""
        is_known = self._loading.seconds and self._clock_s() - self._measured_s < _STALE_AFTER_S
        return bool(is_known) and tokens * self._loading.per_s < nbytes * self._computing.per_s

    def gauges(self) -> dict[str, float]:
        """Return the known values of ``GAUGES``."""
        known = {"load_bytes_per_second": self._loading.per_s} if self._loading.seconds else {}
        if rate := self._computing.per_s:
            known["prefill_tokens_per_second"] = rate
            known["saved_seconds"] = self.loaded_tokens / rate - self._load_s
        return known
