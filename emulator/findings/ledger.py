"""``Findings`` counts the mistakes of a run, and logs the first of each kind and place."""

from __future__ import annotations

import logging
import re
import threading
from collections import Counter
from collections.abc import Hashable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from emulator.findings.ignoring import parse_rules
from emulator.findings.origins import CodeAddress, Origin
from emulator.findings.reasons import WAIT, Act, Reason

_log = logging.getLogger(__name__)
_NUMBER = re.compile(r"0x[0-9a-f]+|[0-9]+")
_REFUSED_CALL = "refused_call"
_MOST_PROBES = 256
_MOST_PLACES = 1024
"""Findings at further places count as one place of their kind, which only that kind ignores."""
_MOST_ORIGINS = 1 << 16


@dataclass(slots=True)
class _Place:
    """The findings of one kind that have the same callers."""

    kind: str
    line: str
    count: int = 0
    is_ignored: bool = False
    acts: list[dict[str, Any]] = field(default_factory=list)
    unseen_by: set[int] = field(default_factory=set)
    """The callers and their ancestors that have not taken the latest finding, and 0."""

    def text(self) -> str:
        lines = [self.line]
        for act in self.acts:
            lines.append(f"  {act['act']} by process {act['pid']} ({act['command']})")
            lines += [f"    {frame}" for frame in act["frames"]]
        return "\n".join(lines)

    def as_mapping(self) -> dict[str, Any]:
        return {"count": self.count, "message": self.line, "acts": self.acts}


class Findings:
    """The findings of all devices of a run, and the objects that its programs have left."""

    def __init__(self, ignore: str = "") -> None:
        self._rules = parse_rules(ignore)
        self._lock = threading.RLock()  # a signal handler may add notes
        self._origins: dict[int, Origin] = {}
        self._places: dict[Hashable, _Place] = {}
        self._logged: set[Hashable] = set()
        self._probes: dict[str, str] = {}
        self._leaked = Counter[str]()
        # Source lines take up to seconds, and a finding arises under the lock of a NIC.
        self._describer = ThreadPoolExecutor(1, "rdma findings")
        self._last_described: Future[None] | None = None

    def name_origin(self, number: int, origin: Origin) -> None:
        """Remember the caller for which a number stands."""
        with self._lock:
            self._origins[number] = origin
            if len(self._origins) > _MOST_ORIGINS:
                del self._origins[next(iter(self._origins))]

    def knows_origin(self, number: int) -> bool:
        """Whether a number has been named."""
        return number in self._origins

    def add(self, reason: Reason, place: str = "") -> None:
        """Count a finding at a ``place``, such as a device and its queue pair."""
        line = "; ".join(filter(None, (reason.cause, reason.remedy)))
        line += f" ({place})" if place else ""
        variant = _NUMBER.sub("", reason.cause) if reason.kind in (_REFUSED_CALL, WAIT) else ""
        with self._lock:
            known = [act for act in reason.acts if act.origin in self._origins]
            acts = [(act.name, self._origins[act.origin]) for act in known]
            callers = [self._origins[act.origin] for act in known if act.makes_place]
            source = reason.kind, variant, tuple(each.frames for each in callers)
            key: Hashable = source, tuple(each.command for each in callers)
            if key not in self._places and len(self._places) >= _MOST_PLACES:
                key, source, acts = reason.kind, (reason.kind, "", ()), []
            entry = self._places.setdefault(key, _Place(reason.kind, line))
            entry.count += 1
            entry.unseen_by.update([0], *((each.pid, *each.ancestors) for _, each in acts))
            if entry.count > 1:
                return
            if any(isinstance(frame, CodeAddress) for _, each in acts for frame in each.frames):
                self._last_described = self._describer.submit(self._describe, entry, source, acts)
                return
        self._describe(entry, source, acts)

    def _describe(self, entry: _Place, source: Hashable, acts: list[tuple[str, Origin]]) -> None:
        entry.acts = [
            {"act": name, "pid": each.pid, "command": each.command, "frames": each.source_lines()}
            for name, each in acts
        ]
        places = [text for act in entry.acts for text in (act["command"], *act["frames"])]
        entry.is_ignored = any(rule.covers(entry.kind, places) for rule in self._rules)
        if not entry.is_ignored and source not in self._logged:
            self._logged.add(source)
            _log.warning("%s%s", "note: " if entry.kind == WAIT else "", entry.text())

    def add_refusal(self, line: str, origin: int = 0, *, is_probe: bool) -> None:
        """Count a refused call. A probe asks for what may be lacking, and is no mistake."""
        if not is_probe:
            self.add(Reason(_REFUSED_CALL, line, "", (Act("called", origin),)))
            return
        kind = _NUMBER.sub("", line)
        with self._lock:
            if kind in self._probes or len(self._probes) == _MOST_PROBES:
                return
            self._probes[kind] = line
        _log.info("%s", line)

    def probes(self) -> list[str]:
        """Return the first refusal of each kind of probe. One may explain a failed program."""
        with self._lock:
            return list(self._probes.values())

    def add_leaks(self, counts: Mapping[str, int]) -> None:
        """Count the objects that a context still had at its end, by their kind."""
        with self._lock:
            self._leaked += Counter(counts)

    def _described(self) -> list[_Place]:
        with self._lock:
            places, last = list(self._places.values()), self._last_described
        if last is not None:
            last.result()
        return places

    def _shown(self, *, of_waits: bool) -> list[_Place]:
        places = (each for each in self._described() if not each.is_ignored)
        return [each for each in places if (each.kind == WAIT) == of_waits]

    def texts(self, *, of_waits: bool = False) -> list[str]:
        """Return the first finding of each kind and place as it was logged, or else the notes."""
        return [each.text() for each in self._shown(of_waits=of_waits)]

    def take_unseen(self, pid: int = 0) -> list[str]:
        """Return the texts with a new finding of a process or its descendants; 0 stands for all."""
        places = [each for each in self._shown(of_waits=False) if pid in each.unseen_by]
        for each in places:
            each.unseen_by.discard(pid)
        return [each.text() for each in places]

    def as_mapping(self) -> dict[str, Any]:
        """Return the summary for JSON."""
        by_kind: dict[str, list[_Place]] = {}
        ignored = Counter[str]()
        for place in self._described():
            if place.is_ignored:
                ignored[place.kind] += place.count
            else:
                by_kind.setdefault(place.kind, []).append(place)
        waits = [each.as_mapping() for each in by_kind.pop(WAIT, ())]
        findings = [
            {
                "kind": kind,
                "count": sum(each.count for each in places),
                "first": places[0].line,
                "places": [each.as_mapping() for each in places],
            }
            for kind, places in by_kind.items()
        ]
        refused = list(dict.fromkeys(each.line for each in by_kind.get(_REFUSED_CALL, ())))
        return {
            "findings": findings,
            "ignored": dict(ignored),
            "waits": waits,
            "refused_calls": refused,
            "leaked": dict(self._leaked),
        }

    def summary(self) -> list[str]:
        """Return a line each for findings, ignored ones and leaks, if there are any."""
        told = self.as_mapping()
        counts = {each["kind"]: each["count"] for each in told["findings"]}
        parts = {"findings": counts, "ignored": told["ignored"], "never destroyed": told["leaked"]}
        return [
            f"{title}: {', '.join(f'{count} {kind}' for kind, count in counts.items())}"
            for title, counts in parts.items()
            if counts
        ]

    def close(self) -> None:
        """Log all findings so far, and end the thread that does so. A later one starts another."""
        with self._lock:
            describer, self._describer = self._describer, ThreadPoolExecutor(1, "rdma findings")
        describer.shutdown()
