"""``LocalProgram``: a Python program that uses a port of its own process, as findings see it."""

from __future__ import annotations

import inspect
import os
import threading
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from types import FrameType

import numpy as np

from emulator.findings.origins import MAX_FRAMES, Origin, command_of
from emulator.findings.waits import QueueUse
from emulator.findings.watch import LOOK_EVERY_S, DeviceWatch, StallClock
from emulator.nic.softnic import SoftNic
from emulator.roce.engine import RoceEngine
from emulator.roce.state import ADDRESS_MASK, MR_REGION
from emulator.sanitizer.nic_sanitizer import THIS_PROCESS, NicSanitizer
from emulator.sanitizer.state import Order

_EMULATOR = f"{Path(__file__).parent.parent}{os.sep}"
_ORIGIN_MASK = (1 << 62) - 1
_FIRST_PROGRAM_QP = 2


def _callers() -> Iterator[FrameType]:
    """Yield the program's frames, which lie between the verb and whatever has started it."""
    frame, has_begun = inspect.currentframe(), False
    while frame is not None:
        name = frame.f_code.co_filename
        is_own = name.startswith((_EMULATOR, "<frozen "))
        if is_own and has_begun:
            return
        if has_begun := not is_own:
            yield frame
        frame = frame.f_back


class LocalProgram:
    """Names the program's callers, knows what it waits for, and tells the sanitizer of it."""

    def __init__(
        self,
        nic: SoftNic,
        engine: RoceEngine,
        watch: DeviceWatch,
        sanitizer: NicSanitizer | None,
        *,
        is_strict: bool,
    ) -> None:
        self._is_strict = is_strict
        self._nic, self._engine, self._watch, self._sanitizer = nic, engine, watch, sanitizer
        self._pollers: dict[int, int] = {}
        self._sleepers: dict[int, int] = {}
        self._with_channel: set[int] = set()
        """These three go by the number of a completion queue."""
        self._stalls = StallClock()
        self._next_look_s = time.monotonic() + LOOK_EVERY_S
        self.requests = 0
        self.poster = 0
        """The thread of the newest send."""
        self.owner = 0 if sanitizer is None else THIS_PROCESS
        """The bits that the address of a region needs."""
        engine.name_callers(self.origin)

    def origin(self) -> int:
        """Return the origin of the current call."""
        frames = [(each.f_code, each.f_lineno) for each in islice(_callers(), MAX_FRAMES)]
        pid = os.getpid()
        number = 1 + (hash((pid, *((code.co_filename, n) for code, n in frames))) & _ORIGIN_MASK)
        if not self._watch.findings.knows_origin(number):
            lines = (f"{code.co_name} at {code.co_filename}:{line}" for code, line in frames)
            self._watch.findings.name_origin(number, Origin(pid, command_of(pid), tuple(lines)))
        return number

    def post(self) -> int:
        """Count a work request, and return its origin."""
        self.requests += 1
        return self.origin()

    def post_send(self) -> int:
        """Do the same for a send, and note its thread."""
        self.poster = threading.get_native_id()
        return self.post()

    def before_poll(self, cq: int) -> None:
        """Let the held sends leave, unless the poll will return an older completion."""
        if self._sanitizer is not None and not self._engine.cqs.fill(cq):
            with self._nic.engine():
                self._sanitizer.obey(Order.RELEASE, THIS_PROCESS, self.origin())

    def after_poll(self, cq: int, count: int) -> None:
        """Put the payload of ``count`` polled completions in place."""
        number = self._engine.cqs.number(cq)
        if not count:
            self._pollers[number] = self._pollers.get(number) or self.origin()
            return
        self._pollers.pop(number, None)
        if self._sanitizer is not None:
            with self._nic.lock:
                self._sanitizer.obey(Order.LAND, THIS_PROCESS)

    def note_channel(self, cq: int) -> None:
        """Note that a queue has a completion channel."""
        self._with_channel.add(self._engine.cqs.number(cq))

    def note_sleep(self, cq: int, *, begins: bool) -> None:
        """Note the start or the end of a wait for an event."""
        self._sleepers[self._engine.cqs.number(cq)] = self.origin() if begins else 0
        if begins:
            self.before_poll(cq)

    def forget_cq(self, cq: int) -> None:
        """Forget a queue that is about to be destroyed."""
        self._with_channel.discard(number := self._engine.cqs.number(cq))
        self._pollers.pop(number, None)
        self._sleepers.pop(number, None)

    def note_lost(self, address: int, nbytes: int, *, is_unmapped: bool) -> bool:
        """Mark the regions in memory that is unmapped or freed; return whether there are any."""
        if self._sanitizer is None and not (is_unmapped and self._is_strict):
            return False
        with self._nic.lock:
            regions = self._engine.regions
            used = regions.used[(regions.used.key != 0) & (regions.used.kind == MR_REGION)]
            offsets = address - (used.host_addr & ADDRESS_MASK)
            if is_unmapped and self._sanitizer is not None:
                self._sanitizer.obey(Order.DROP_RANGE, THIS_PROCESS | address, nbytes)
            if is_unmapped:
                are_lost = (offsets < used.length) & (offsets + nbytes > 0)
            else:
                are_lost = (offsets <= 0) & (offsets + nbytes >= used.length)
            for key, offset in zip(used.key[are_lost], offsets[are_lost], strict=True):
                if is_unmapped:
                    regions.mark_unmapped(int(key), max(int(offset), 0), int(offset) + nbytes)
                else:
                    regions.mark_freed(int(key))
        return bool(are_lost.any())

    def _queues(self) -> tuple[list[int], list[QueueUse]]:
        qps, cqs = self._engine.qps.used, self._engine.cqs
        own = [int(index) for index in np.flatnonzero(qps.in_use) if index >= _FIRST_PROGRAM_QP]
        uses = []
        for cq in sorted({*qps.send_cq[own].tolist(), *qps.recv_cq[own].tolist()}):
            number = cqs.number(cq)
            waiters = self._pollers.get(number, 0), self._sleepers.get(number, 0)
            arming = int(cqs.table[cq].armed)
            uses.append(QueueUse(cq, cqs.fill(cq), *waiters, arming, number in self._with_channel))
        return own, uses

    def look_in_time(self) -> None:
        """Explain the program's waits once it has stalled. The port's thread calls this often."""
        if (now_s := time.monotonic()) >= self._next_look_s:
            self._next_look_s = now_s + LOOK_EVERY_S
            with self._nic.lock:
                if self._stalls.has_stalled(self._engine, *self._queues(), now_s):
                    self.explain_waits()

    def explain_waits(self) -> None:
        """Add notes on what the program waits for."""
        with self._nic.lock:
            self._watch.explain_waits(self._engine, *self._queues())
