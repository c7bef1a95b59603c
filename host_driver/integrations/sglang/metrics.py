"""The transfers for SGLang's storage metrics."""

from __future__ import annotations

from collections import deque
from typing import Any

from host_driver.integrations.mover.in_place import InPlaceJob

_MOST_TRANSFERS = 4096
"""Without ``--enable-metrics`` nobody takes them, so only the latest are kept."""
_GIB = 1 << 30
"""SGLang's own backends count bandwidth in this unit."""


class TransferLog:
    """Any thread adds, and one takes."""

    def __init__(self) -> None:
        self._transfers: deque[tuple[bool, int, float]] = deque(maxlen=_MOST_TRANSFERS)

    def add(self, job: InPlaceJob, pages: int) -> None:
        """Note a job of so many pages, unless it has moved none."""
        moved = int(job.ok.reshape(pages, -1).all(axis=1).sum())
        if moved and job.seconds:
            gib = job.nbytes * moved / pages / _GIB
            self._transfers.append((job.is_load, moved, gib / job.seconds))

    def take(self) -> Any:
        """Return and forget the transfers, as SGLang's ``StorageMetrics``."""
        from sglang.srt.observability.metrics_collector import StorageMetrics  # slow

        told = StorageMetrics()
        for _ in range(len(self._transfers)):
            is_load, pages, rate = self._transfers.popleft()
            (told.prefetch_pgs if is_load else told.backup_pgs).append(pages)
            (told.prefetch_bandwidth if is_load else told.backup_bandwidth).append(rate)
        return told
