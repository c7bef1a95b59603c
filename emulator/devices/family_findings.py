"""The findings of a process, joined by those of its children."""

from __future__ import annotations

import fcntl
import json
import os
import threading
from collections import Counter
from collections.abc import Hashable
from typing import Any

from emulator.findings.ledger import Findings
from emulator.findings.origins import Origin
from emulator.findings.reasons import Act, Reason
from emulator.findings.watch import DeviceWatch
from emulator.injection.injector import Injector
from emulator.roce.engine import RoceEngine
from kvlane.base.system.descriptors import memfd_create

MOST_REPEATS = 1000
"""A child passes on so many findings of one kind and place; it counts further ones alone."""


class FamilyFindings(Findings):
    """A child appends each finding to a shared file at once, so that no way of ending loses it."""

    def __init__(self, ignore: str, journal: str = "") -> None:
        """A child that was not forked names the ``journal`` of its parent."""
        super().__init__(ignore)
        self._pid = -1 if journal else os.getpid()
        self._journal = open(journal or memfd_create("findings"), "ab", buffering=0)  # noqa: SIM115
        fcntl.fcntl(self._journal, fcntl.F_SETFL, os.O_APPEND)
        self.journal = journal or f"/proc/{self._pid}/fd/{self._journal.fileno()}"
        self._opened_by_children = 0
        self._read_bytes = 0
        self._taker: int | None = None
        """The thread that is reading the file."""
        self._passed_on = Counter[Hashable]()

    def add(self, reason: Reason, place: str = "") -> None:
        """Count a finding; in a child, also pass it on."""
        if os.getpid() != self._pid:
            self._pass_on(reason, place)
        super().add(reason, place)

    def note_opening(self) -> None:
        """In a child, pass on that a device was opened."""
        if os.getpid() != self._pid:
            self._journal.write(b"\n")

    def opened_by_children(self) -> int:
        """Count the devices that children have opened."""
        self._described()
        return self._opened_by_children

    def _pass_on(self, reason: Reason, place: str) -> None:
        with self._lock:
            key = os.getpid(), reason.kind, *(act for act in reason.acts if act.makes_place)
            self._passed_on[key] += 1
            if self._passed_on[key] <= MOST_REPEATS:
                acts = [
                    (act.name, int(act.origin), act.makes_place, self._origins[act.origin])
                    for act in reason.acts
                    if act.origin in self._origins
                ]
                told = [reason.kind, reason.cause, reason.remedy, place, acts]
                self._journal.write(f"{json.dumps(told)}\n".encode())

    def _take_from_children(self) -> None:
        fd = self._journal.fileno()
        news = os.pread(fd, os.fstat(fd).st_size - self._read_bytes, self._read_bytes)
        for line in news.split(b"\n")[:-1]:
            self._read_bytes += len(line) + 1
            if not line:
                self._opened_by_children += 1
                continue
            kind, cause, remedy, place, acts = json.loads(line)
            for _, number, _, (pid, command, frames, _) in acts:
                self.name_origin(number, Origin(pid, command, tuple(frames)))
            super().add(Reason(kind, cause, remedy, tuple(Act(*act[:3]) for act in acts)), place)

    def _describe(self, entry: Any, source: Hashable, acts: list[tuple[str, Origin]]) -> None:
        if self._taker == threading.get_ident():
            self._logged.add(source)  # the child has logged it
        super()._describe(entry, source, acts)

    def _described(self) -> list[Any]:
        with self._lock:
            if os.getpid() == self._pid and not self._journal.closed:
                before, self._taker = self._taker, threading.get_ident()
                try:
                    self._take_from_children()
                finally:
                    self._taker = before
        return super()._described()

    def close(self) -> None:
        """Take the children's findings so far, and no later ones."""
        self._described()
        with self._lock:
            self._journal.close()
        super().close()


class FamilyWatch(DeviceWatch):
    """The watch of devices that children have too."""

    findings: FamilyFindings

    def __init__(self, ignore: str, journal: str) -> None:
        super().__init__(ignore)
        self.findings = FamilyFindings(ignore, journal)
        self.has_joined = bool(journal)

    def add(self, device: str, engine: RoceEngine, faults: Injector) -> None:
        """Watch a device that has been opened."""
        super().add(device, engine, faults)
        self.findings.note_opening()
