"""``Findings`` counts the mistakes of a run, and logs the first of each kind."""

from __future__ import annotations

import logging
import re
import threading
from collections import Counter
from collections.abc import Mapping
from typing import Any, NamedTuple

_log = logging.getLogger(__name__)
_NUMBER = re.compile(r"0x[0-9a-f]+|[0-9]+")
_MOST_REFUSALS = 256
"""The kinds of refused calls that are remembered."""


class Reason(NamedTuple):
    """The explanation of one failure."""

    kind: str
    """A fixed name, such as ``remote_range``. The reference lists them."""
    cause: str
    remedy: str


class _Refusal(NamedTuple):
    line: str
    is_probe: bool


class Findings:
    """The findings of all devices of a run, and the objects that its programs have left."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts = Counter[str]()
        self._first_lines: dict[str, str] = {}
        self._leaked = Counter[str]()
        self._refusals: dict[str, _Refusal] = {}

    def add(self, reason: Reason, place: str) -> None:
        """Count a finding at a ``place``, such as a device and its queue pair."""
        line = f"{reason.cause}; {reason.remedy} ({place})"
        with self._lock:
            self._counts[reason.kind] += 1
            if reason.kind in self._first_lines:
                return
            self._first_lines[reason.kind] = line
        _log.warning("%s", line)

    def add_refusal(self, line: str, *, is_probe: bool) -> None:
        """Log a refused call, unless an earlier one differed only in its numbers.

        A probe asks for something that a device may lack, which is no mistake.
        """
        kind = _NUMBER.sub("", line)
        with self._lock:
            if kind in self._refusals or len(self._refusals) == _MOST_REFUSALS:
                return
            self._refusals[kind] = _Refusal(line, is_probe)
        _log.log(logging.INFO if is_probe else logging.WARNING, "%s", line)

    def probes(self) -> list[str]:
        """Return the first refusal of each kind of probe. One may explain a failed program."""
        with self._lock:
            return [each.line for each in self._refusals.values() if each.is_probe]

    def add_leaks(self, counts: Mapping[str, int]) -> None:
        """Count the objects that a context still had at its end, by their kind."""
        with self._lock:
            self._leaked += Counter(counts)

    def as_mapping(self) -> dict[str, Any]:
        """Return the summary for JSON."""
        with self._lock:
            findings = [
                {"kind": kind, "count": count, "first": self._first_lines[kind]}
                for kind, count in self._counts.items()
            ]
            refused = [each.line for each in self._refusals.values() if not each.is_probe]
            return {"findings": findings, "refused_calls": refused, "leaked": dict(self._leaked)}

    def summary(self) -> list[str]:
        """Return a line for the findings and one for the leaks, each only if there are any."""
        with self._lock:
            parts = {"findings": self._counts, "never destroyed": self._leaked}
            return [
                f"{title}: {', '.join(f'{count} {kind}' for kind, count in counts.items())}"
                for title, counts in parts.items()
                if counts
            ]
