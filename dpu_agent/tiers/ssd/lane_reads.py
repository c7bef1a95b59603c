"""The SSD tier as the lanes read it by themselves: what they share, and their counts."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from dpu_agent.cache.store import BlockStore
from dpu_agent.data.tiering._guess_queue_kernels import GuessQueue
from dpu_agent.data.tiering.ssd_reader import SsdReader
from dpu_agent.data.tiering.ssd_state import QUEUE_DEPTH, SSD_TIER
from dpu_agent.segments.layout import PAGE_BYTES
from dpu_agent.segments.reads.segment_map import SegmentMap
from dpu_agent.tiers.figures import TierFigures
from dpu_agent.tiers.ssd.cold_tier import ColdTier
from dpu_agent.tiers.ssd.device_queues import DeviceQueues
from kvlane.kernels.native.records import NULL, Address

_COUNTED = "promoted", "promoted_bytes", "prefetched", "prefetched_bytes"
_log = logging.getLogger(__name__)


class LaneReads:
    """Any thread may call."""

    def __init__(
        self,
        top: BlockStore,
        tier: ColdTier,
        segments: SegmentMap,
        guesses: GuessQueue | None,
        devices: Sequence[DeviceQueues],
    ) -> None:
        """Without ``guesses``, the lanes prefetch nothing."""
        self._segments = segments
        self._readers: list[SsdReader] = []
        self._devices = devices
        self._sharers: set[SsdReader] = set()
        """The readers that are not closed."""
        self._sharing = threading.Lock()
        self._refusal = ""
        self._told_errors = 0
        if top.shape.unit_bytes % PAGE_BYTES:
            self._refuse(f"store.block_bytes is no multiple of {PAGE_BYTES}; make it one")
        self._kept = tier.locations, guesses
        self._record = record = np.zeros(1, SSD_TIER)
        record["locations"] = tier.locations.ctypes.data
        record["map"] = segments.address
        record["stamps"], record["top_stamps"] = tier.store.stamps.address, top.stamps.address
        if (shares := tier.store.share_column) is not None:
            record["shares"], record["share_stride"] = shares.ctypes.data, shares.strides[0]
        record["guesses"] = guesses.address if guesses else NULL

    def new_reader(self, commands: int, wake_fd: int) -> SsdReader | None:
        """Return a lane's reader, or None if the lane has to ask the tier thread."""
        if self._refusal:
            return None
        try:
            reader = SsdReader(Address(self._record.ctypes.data), commands, wake_fd)
        except OSError as error:
            self._refuse(f"Linux grants no AIO ({error.strerror}); raise sysctl fs.aio-max-nr")
            return None
        self._readers.append(reader)
        reader.on_close = partial(self._share_queues, reader, is_open=False)
        self._share_queues(reader, is_open=True)
        return reader

    def _share_queues(self, reader: SsdReader, *, is_open: bool) -> None:
        """All of a lane's requests may go to one device, so the shallowest decides."""
        with self._sharing:
            self._sharers = self._sharers | {reader} if is_open else self._sharers - {reader}
            shares = (device.share(len(self._sharers) or 1) for device in self._devices)
            depth = min(shares, default=QUEUE_DEPTH)
            for each in self._sharers:
                each.limit(depth)

    def _refuse(self, cause: str) -> None:
        self._refusal = cause
        _log.warning("SSD hits pass through Python and are slow, because %s", cause)

    @property
    def are_open(self) -> bool:
        """Whether every lane reads the files by itself."""
        return self._segments.is_open and not self._refusal

    @property
    def prefetch(self) -> bool:
        """Whether the lanes prefetch, so that the tier thread does not."""
        return bool(self._record["guesses"][0] and self._readers) and self._segments.is_open

    def count(self, name: str) -> int:
        """Return the sum of one of the lanes' counters."""
        return sum(reader.count(name) for reader in self._readers)

    def added_to(self, figures: TierFigures) -> TierFigures:
        """Return a mover's counters with those of the lanes."""
        sums = {name: getattr(figures, name) + self.count(name) for name in _COUNTED}
        return replace(figures, **sums)

    def take_read_failure(self) -> str:
        """Describe the requests that have failed since the last call, if any have."""
        errors = self.count("io_errors") - self._told_errors
        self._told_errors += errors
        return (
            f"{errors} asynchronous reads have failed, and were repeated slowly" if errors else ""
        )

    def take_slowest_ns(self, now: int) -> int:
        """Return the time of the slowest read that runs, or has ended since the last call."""
        return max((reader.take_slowest_ns(now) for reader in self._readers), default=0)
