"""Turn the marks of traced commands into spans: one for the command, and one for each state."""

from __future__ import annotations

import queue
import struct
from contextlib import suppress
from itertools import groupby, pairwise
from typing import Any

from dpu_agent.base.supervisor import LoopThread
from dpu_agent.config import AgentConfig
from dpu_agent.data.command_states import CommandState
from dpu_agent.data.counting import Depth
from kvlane.base.tracing import SpanExport
from kvlane.capsule import CommandStatus, Opcode

_MOST_WAITING_BATCHES = 64
_MOST_OPEN_COMMANDS = 4096
"""A command stays open for good if its session ends, or its last mark is lost."""


class CommandSpans:
    """Builds the spans in a thread of its own, so that no lane waits for OpenTelemetry."""

    def __init__(self, export: SpanExport, config: AgentConfig) -> None:
        self._export = export
        top = "hbm" if config.hbm.capacity_bytes else "dram"
        self._tiers = {Depth.HOT: top, Depth.WARM: "dram", Depth.COLD: "nvme"}
        self._batches: queue.Queue[Any] = queue.Queue(_MOST_WAITING_BATCHES)
        self._open: dict[tuple[int, int], list[Any]] = {}
        self._is_closing = False
        self.thread = LoopThread("spans", self._run)

    def take(self, marks: Any) -> None:
        """Queue a lane's MARK records, or lose them if the thread is behind."""
        with suppress(queue.Full):
            self._batches.put_nowait(marks)

    def close(self) -> None:
        """Send the spans of the queued marks, and end the thread."""
        self._is_closing = True
        self.take(None)  # wakes the thread
        self.thread.join()
        self._export.close()

    def _run(self) -> None:
        while not (self._is_closing and self._batches.empty()):
            if (marks := self._batches.get()) is None:
                return
            for values in marks.tolist():
                mark = dict(zip(marks.dtype.names, values, strict=True))
                command = mark["session"], mark["number"]
                self._open.setdefault(command, []).append(mark)
                if mark["state"] == CommandState.FREE:
                    self._emit(self._open.pop(command))
                elif len(self._open) > _MOST_OPEN_COMMANDS:
                    del self._open[next(iter(self._open))]

    def _emit(self, marks: list[dict[str, int]]) -> None:
        export, last = self._export, marks[-1]
        parent = struct.pack("<3q", last["trace_high"], last["trace_low"], last["parent_span"])
        tier = self._tiers[Depth(last["waited_for"])]
        facts = {"session": last["session"], "keys": last["key_count"], "tier": tier}
        span, ids = export.begin(
            Opcode(last["opcode"]).name, "SERVER", marks[0]["at"], facts, parent
        )
        entered = [next(same) for _, same in groupby(marks, lambda mark: mark["state"])]
        for mark, following in pairwise(entered):
            name = CommandState(mark["state"]).name.lower().replace("_", " ")
            export.end(export.begin(name, "INTERNAL", mark["at"], {}, ids)[0], following["at"])
        export.end(span, last["at"], CommandStatus(last["status"]).name if last["status"] else "")
