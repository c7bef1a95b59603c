"""Choose the calls that are traced, and give each one a span."""

from __future__ import annotations

from time import monotonic_ns
from typing import Any

import numpy as np

from host_driver.config import DriverConfig
from host_driver.operations.base import Operation
from kvlane.base.tracing import SpanExport


class CallSpans:
    """The spans of one session. Any thread may call; a race costs at most one sample."""

    def __init__(self, config: DriverConfig) -> None:
        self._export = SpanExport(config.tracing_endpoint, "kvlane-driver")
        self._ratio = config.tracing_ratio
        self._owed = 0.0

    def skips(self) -> bool:
        """Count a call and return True, unless the call is to be traced."""
        if (is_sampled := self._export.is_caller_sampled()) is not None:
            return not is_sampled
        if self._owed + self._ratio >= 1:
            return False
        self._owed += self._ratio
        return True

    def take_back(self) -> None:
        """Undo the count of ``skips`` for a call that ``follow`` will count again."""
        if self._export.is_caller_sampled() is None:
            self._owed -= self._ratio

    def follow(self, operation: Operation[Any]) -> None:
        """Begin the span of an operation that has no job yet, if it is to be traced."""
        if self.skips():
            return
        if self._export.is_caller_sampled() is None:
            self._owed += self._ratio - 1
        name, facts = f"kvlane.{operation.opcode.name.lower()}", {"keys": len(operation.keys)}
        span, ids = self._export.begin(name, "CLIENT", monotonic_ns(), facts)
        operation.trace = np.frombuffer(ids, np.uint8)
        operation.when_ended(
            lambda: self._export.end(span, monotonic_ns(), str(operation.error or ""))
        )

    def close(self) -> None:
        """Send the last spans."""
        self._export.close()
