"""``ProgramWaits`` reads from the shared pages what a program waits for, and has it explained."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Collection
from typing import Any

import numpy as np

from emulator.findings.waits import QueueUse
from emulator.findings.watch import ENDED_STALL_S, DeviceWatch, StallClock
from emulator.ibverbs import layout
from emulator.roce.engine import RoceEngine
from emulator.roce.state import ARM_NEXT, ARM_NONE, ARM_SOLICITED
from kvlane.transport.verbs.records import RecordArray


class ProgramWaits:
    """The waits of one context. Each call needs the NIC's lock."""

    def __init__(
        self,
        watch: DeviceWatch,
        page: Any,
        shared_cqs: RecordArray,
        qps: Collection[int],
        cqs: Collection[int],
    ) -> None:
        """``qps`` and ``cqs`` are the context's own sets, which change."""
        self._watch, self._shared_cqs, self._qps, self._cqs = watch, shared_cqs, qps, cqs
        self._page = page.view(layout.CONTEXT_PAGE)[0]
        self._stalls = StallClock()

    @property
    def poster(self) -> int:
        """The thread of the newest send, if there is a sanitizer."""
        return int(self._page["poster"])

    def _queues(self, engine: RoceEngine) -> tuple[list[int], list[QueueUse]]:
        # The sets lose an entry after the lock is released.
        qps = [index for index in list(self._qps) if engine.qps.table.in_use[index]]
        return qps, [self._use_of(cq) for cq in sorted(self._cqs) if self._shared_cqs[cq].page]

    def _use_of(self, cq: int) -> QueueUse:
        shared = self._shared_cqs[cq]
        memory = (ctypes.c_char * layout.CQ_PAGE.itemsize).from_address(int(shared.page))
        page = np.frombuffer(memory, layout.CQ_PAGE)[0]
        page["is_poller_told"] = 0
        arming, sleeper = ARM_NONE, 0
        if has_channel := shared.channel_fd >= 0:
            sleeper = int(self._page["sleepers"][shared.channel_fd % layout.SLEEPERS])
            arming = ARM_SOLICITED if page["solicited_arms"] != shared.solicited_arms else arming
            arming = ARM_NEXT if page["arms"] != shared.arms else arming
        unpolled = int(shared.published - page["head"])
        return QueueUse(cq, unpolled, int(page["poller"]), sleeper, arming, bool(has_channel))

    def look(self, engine: RoceEngine, now_s: float) -> None:
        """Explain the waits once the context has stalled."""
        if self._stalls.has_stalled(engine, *self._queues(engine), now_s):
            self.explain(engine)

    def explain_end(self, engine: RoceEngine) -> None:
        """Explain the waits of a program that has ended abruptly, if it was hanging."""
        if self._stalls.still_s(engine, *self._queues(engine), time.monotonic()) >= ENDED_STALL_S:
            self.explain(engine)

    def explain(self, engine: RoceEngine) -> None:
        """Add notes on what the program waits for."""
        qps, uses = self._queues(engine)
        if len(uses) < len(self._cqs):  # only the loss of its card takes a queue's page
            self._watch.explain_lost_card(engine, min(self._cqs))
        else:
            self._watch.explain_waits(engine, qps, uses)
