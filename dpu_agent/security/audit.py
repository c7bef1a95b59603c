"""The audit log as the agent sees it: a bounded queue, and a thread that writes it out."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from dpu_agent.base.supervisor import LoopThread
from dpu_agent.security.audit_config import AuditConfig

if TYPE_CHECKING:
    from dpu_agent.security.audit_file import AuditFile

OK = "ok"
MAX_TEXT_CHARS = 512
_SAMPLED = "data"
_CLOSE_TIMEOUT_S = 5.0
_log = logging.getLogger(__name__)


class _AuditEvent(NamedTuple):
    time_ns: int
    kind: str
    texts: tuple[str, ...]
    numbers: dict[str, int]

    def fields(self) -> dict[str, object]:
        names = ("identity", "action", "target", "outcome", "address")
        texts = dict(zip(names, self.texts, strict=True))
        if not texts["address"]:
            del texts["address"]
        return {**texts, "numbers": self.numbers}


def _shortened(text: str) -> str:
    excess = len(text) - MAX_TEXT_CHARS
    return text if excess <= 0 else f"{text[:MAX_TEXT_CHARS]}... ({excess} more characters)"


class AuditLog:
    """Takes records from any thread, and never makes the caller wait for the disk.

    Control operations, data commands and the refusals of each have their own limit in the queue, so
    a flood of one class displaces no record of another.
    """

    def __init__(self, config: AuditConfig) -> None:
        """Open the file, if one is set; raise ``ConfigError`` if it or the key is unusable."""
        self._config = config
        self._lock = threading.Lock()
        self._queue: list[_AuditEvent] = []
        self._queued: Counter[str] = Counter()
        self._lost: Counter[str] = Counter()
        self._counts = {"audit_records": 0, "audit_lost_records": 0, "audit_write_errors": 0}
        self._unwritten = 0
        self._is_failing = False
        self._has_work, self._closing = threading.Event(), threading.Event()
        self.thread: LoopThread | None = None
        if config.file:
            from dpu_agent.security.audit_file import AuditFile  # cryptography loads slowly

            config.validate()
            file = AuditFile(config, time.time_ns())
            self.thread = LoopThread("audit", partial(self._run, file))

    def record(
        self,
        identity: str,
        action: str,
        target: str,
        outcome: str,
        address: str = "",
        **numbers: int,
    ) -> None:
        """Record a control operation. Any outcome but ``OK`` is a refusal."""
        kind = "control" if outcome == OK else "control_refusal"
        self._enqueue(kind, (identity, action, target, outcome, address), numbers)

    def record_data(
        self,
        identity: str,
        action: str,
        target: str,
        outcome: str,
        address: str = "",
        **numbers: int,
    ) -> None:
        """Record a data command that was sampled (``OK``) or refused."""
        kind = _SAMPLED if outcome == OK else "data_refusal"
        self._enqueue(kind, (identity, action, target, outcome, address), numbers)

    def counters(self) -> dict[str, int]:
        """Count the records on the disk, the lost records and the failed writes."""
        with self._lock:
            return dict(self._counts)

    def close(self) -> None:
        """Write the waiting records and sign the end. Later records are ignored."""
        self._closing.set()
        self._has_work.set()
        if self.thread is not None and not self.thread.join(_CLOSE_TIMEOUT_S):
            _log.error("the audit log is not closed, because its disk does not answer")

    def _enqueue(self, kind: str, texts: tuple[str, ...], numbers: dict[str, int]) -> None:
        if self.thread is None or self._closing.is_set():
            return
        with self._lock:
            if self._queued[kind] >= self._config.queue_records:
                self._lose(kind, 1)
                return
            whole = {name: int(number) for name, number in numbers.items()}
            short = tuple(_shortened(str(text)) for text in texts)
            self._queue.append(_AuditEvent(time.time_ns(), kind, short, whole))
            self._queued[kind] += 1
            if len(self._queue) == 1:
                self._has_work.set()

    def _lose(self, kind: str, count: int) -> None:
        self._lost[kind] += count
        self._counts["audit_lost_records"] += count

    def _run(self, file: AuditFile) -> None:
        with suppress(OSError):  # the next write tries again, and reports the error
            file.flush()
        self._has_work.set()  # a failed run may have left records in the queue
        while not self._closing.wait(self._config.interval_ms / 1000):
            if not self._is_failing:
                self._has_work.wait()
                self._has_work.clear()
            self._write(file, "seal")
        self._write(file, "close")
        if self._is_failing:
            with self._lock:
                self._counts["audit_lost_records"] += self._unwritten + len(self._queue)
                lost = self._counts["audit_lost_records"]
            _log.error("the audit log could not be closed; up to %d records are lost", lost)
        file.close()

    def _write(self, file: AuditFile, ending: str) -> None:
        """Finish the last write, then write the queue. After an error the queue stays as it is."""
        try:
            self._flush(file)
            if self._queue or self._lost.total() or ending == "close":
                file.rotate_if_due(time.time_ns())
                self._chain_queue(file)
                file.add(ending, time.time_ns(), {})
                self._flush(file)
        except OSError as error:
            if not self._is_failing:
                _log.error("the audit log cannot be written (%s); the agent keeps trying", error)
            self._is_failing = True
            self._counts["audit_write_errors"] += 1
        else:
            self._is_failing = False

    def _flush(self, file: AuditFile) -> None:
        file.flush()
        self._counts["audit_records"] += self._unwritten
        self._unwritten = 0

    def _chain_queue(self, file: AuditFile) -> None:
        is_short_of_room = file.free_bytes() < self._config.reserve_bytes
        with self._lock:
            if is_short_of_room:
                self._lose(_SAMPLED, self._queued[_SAMPLED])
            events, lost = self._queue, +self._lost
            self._queue, self._queued, self._lost = [], Counter(), Counter()
        events = [each for each in events if not (is_short_of_room and each.kind == _SAMPLED)]
        chained = 0
        try:
            for event in events:
                file.add(event.kind, event.time_ns, event.fields())
                chained += 1
            if lost:
                file.add("gap", time.time_ns(), {"lost": dict(lost)})
                lost.clear()
        finally:
            self._unwritten += chained
            with self._lock:  # the next gap tells of the records that a failure has cost
                self._lost += lost
                for event in events[chained:]:
                    self._lose(event.kind, 1)
