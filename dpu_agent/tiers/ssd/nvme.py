"""The nvme tier: a segment log with its mover, and a thread that reclaims each directory."""

from __future__ import annotations

import errno
import logging
import os
import time
from collections.abc import Callable, Container
from contextlib import AbstractContextManager, ExitStack
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import cast

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.conditions import DiskHealth
from dpu_agent.base.supervisor import LoopThread
from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.shape import StoreShape, longest_block_bytes
from dpu_agent.cache.store import BlockStore, Guesses
from dpu_agent.segments.config import (
    MIN_SEGMENTS,
    SegmentLogConfig,
    fitting_segment_bytes,
    longest_block_in,
    reserved_of,
)
from dpu_agent.segments.direct_file import failure_of
from dpu_agent.segments.layout import PAGE_BYTES
from dpu_agent.segments.requests import Usage
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.start.revision_witness import RevisionWitness, has_consent, spend_consent
from dpu_agent.segments.volume import longest_segment_bytes
from dpu_agent.tiers.figures import TierFigures
from dpu_agent.tiers.lower_tier import Mask, present
from dpu_agent.tiers.movers.eviction import reserve_bytes
from dpu_agent.tiers.movers.mover import Pace, TierMover
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from dpu_agent.tiers.ssd.block_codec import BlockCodec
from dpu_agent.tiers.ssd.cold_tier import ColdTier, TenantIds
from dpu_agent.tiers.ssd.compressed_medium import CompressedMedium, CompressionFigures
from dpu_agent.tiers.ssd.device_queues import queues_below
from dpu_agent.tiers.ssd.discard_record import DiscardRecord
from dpu_agent.tiers.ssd.found_blocks import FoundBlocks, Worth, found_in
from dpu_agent.tiers.ssd.lane_reads import LaneReads
from dpu_agent.tiers.ssd.reclaim_thread import ReclaimThread
from dpu_agent.tiers.ssd.retention import Situation
from dpu_agent.tiers.ssd.space import LogSpace
from dpu_agent.tiers.ssd.unfit_blocks import unfit_error
from dpu_agent.tiers.ssd.write_budget import WriteBudget
from kvlane.base.seams import Clock
from kvlane.base.settings.agent_settings import NvmeConfig
from kvlane.base.system.processors import usable_processors
from kvlane.capsule import KeyArray
from kvlane.errors import ConfigError
from kvlane.keys import key_names

_WRITTEN_DOWN_PART = 2
"""Write-down evicts only if the files hold the memory so many times, or it would empty them."""
_COMPRESSED_FACTOR = 2
"""Factor on the capacity when blocks are compressed, because more of them fit."""
_MOST_MOVING = 1 << 20
"""Queue allowance for reads and writes, on top of one pending delete per stored page."""
_log = logging.getLogger(__name__)

HeldKeysOf = Callable[[SegmentLog], Container[bytes]]
"""Gives the keys of the blocks that conversations hold in a log."""


class NvmeTier:
    """Opens the segment log, indexes its existing blocks and owns the mover above it."""

    def __init__(
        self,
        config: NvmeConfig,
        above: BlockStore,
        address: int,
        *,
        seed: int,
        clock: Clock,
        new_policy: Callable[[str, int], EvictionPolicy] = make_policy,
        tenants: TenantIds | None = None,
        held_keys: HeldKeysOf = lambda _log: (),
    ) -> None:
        """``address`` is the start of the upper tier's memory; ``seed`` goes to ``BlockStore``.
        Raises ``ConfigError`` or ``StorageError`` if a directory is unusable."""
        self._above, self._config = above, config
        self._threads: list[ReclaimThread] = []
        size, compresses = above.block_bytes, config.compression != "none"
        log_config = log_config_of(config, size, above.shape.nominal_bytes)
        witness = RevisionWitness(log_config.directories, partial(_record_lost_files, config))
        accepts_loss = has_consent(log_config.directories)  # the opening spends it
        self._segments = log = SegmentLog.open(
            log_config, witness=None if config.parity else witness
        )
        with ExitStack() as undo:
            undo.callback(self._segments.close)
            found = found_in(log)
            is_compressed = compresses or found.has_compressed
            shape = _shape_of(config, above.shape, found, is_compressed=is_compressed)
            policy = new_policy(config.policy, shape.slots)
            self.store = BlockStore.lowest(shape, policy, seed)
            codec = partial(BlockCodec, config.compression_level, config.element_bytes, size)
            self._medium = CompressedMedium(
                log, codec, compresses=compresses, block_bytes=size, threads=usable_processors()
            )
            undo.callback(self._medium.close)
            self._tier = ColdTier(
                self.store, self._medium, partial(LogSpace, log, is_compressed=is_compressed)
            )
            self._space = cast(LogSpace, self._tier.space)
            self._tier.tenants = tenants or TenantIds()
            self.discards = DiscardRecord(readable_directories(config).split(":"))
            shape_for = partial(index_shape_of, above=above.shape, is_compressed=is_compressed)
            refusal = None if accepts_loss else partial(unfit_error, config, shape_for)
            self._load(found, clock(), partial(held_keys, log), refusal)
            undo.pop_all()
        self.retention, self.persistent_room = self._tier.retention, self._tier.persistent_room
        self.unreadable, self.may_be_persistent = self._tier.unreadable, self._tier.may_be_promised
        self.persistent_bytes, self.outdate = self._tier.kept_bytes, self._tier.outdate
        self.sync_stamps, self.is_persistent = self._tier.sync_stamps, self._tier.is_promised
        self.discarded_blocks = self._tier.discarded_promised
        """The persistent and held blocks that did not fit at the start."""
        self.discarded_ever = self.discards.count
        """The same of all starts. A crash may count a block twice."""
        self.log_id, self.cold_keys = log.log_id, self._medium.cold_keys
        self.log, self.directories, self.compresses = log, log_config.directories, compresses
        self.capacity_bytes = config.capacity_bytes * (len(self.directories) - config.parity)
        self.write_out_ms, self.mode = config.write_out_ms, PrefetchMode(config.prefetch)
        pace = Pace(self.mode, config.prefetch_bytes_per_s, config.demote_bytes_per_s)
        self._device_bytes = config.capacity_bytes * len(self.directories)
        self._budget_bytes_per_day = config.drive_writes_per_day * self._device_bytes
        self._clock, self.budget = clock, None
        if self._budget_bytes_per_day:
            self.budget = WriteBudget(
                self._budget_bytes_per_day, self.store, lambda: log.written_bytes, clock()
            )
        self.mover = TierMover(above, self._tier, address, pace, self._may_write_down, self.budget)
        lanes_prefetch = not is_compressed and self.mode is not PrefetchMode.NONE
        self._lane_guesses = self.mover.guess_queue if lanes_prefetch else None
        self.lane_reads: LaneReads | None = None
        self._refusals_told = 0

    def _load(
        self,
        found: FoundBlocks,
        now: int,
        held_keys: Callable[[], Container[bytes]],
        refusal: Callable[[int, NDArray[np.uint32]], ConfigError] | None,
    ) -> None:
        """Index the blocks. If persistent or held ones do not fit, raise the ``refusal``."""

        def allow_loss(blocks: int, lengths: NDArray[np.uint32]) -> None:
            if refusal is not None:
                raise refusal(blocks, lengths)
            self.discards.add(blocks)

        lost = self._tier.load(found, now, held_keys, allow_loss)
        spend_consent(_paths_of(self._config))
        recovered = self.store.stats().blocks
        _log.info("SSD tier: recovered %d blocks, discarded %d that did not fit", recovered, lost)

    @property
    def classes(self) -> NDArray[np.uint8]:
        """The retention class of each slot."""
        return self._tier.slots.classes

    def open_to_lanes(self) -> None:
        """Let the lanes read the files, because the tier above is the top one."""
        segments = self.log.open_map()
        config = self.log.config
        devices = queues_below(self.directories, config.read_depth + config.write_depth)
        self.lane_reads = LaneReads(self._above, self._tier, segments, self._lane_guesses, devices)
        self.mover.share_reads_with(self.lane_reads)

    def _may_write_down(self) -> bool:
        is_affordable = self.budget is None or self.budget.has_surplus(self._clock())
        if not (is_affordable and self._space.has_room()):
            return False
        if self._above.shape.capacity_bytes * _WRITTEN_DOWN_PART <= self.usage().capacity_bytes:
            return True
        return self._space.has_spare() and self.store.free_bytes >= reserve_bytes(self._above)

    def start(self, press: Callable[[], None]) -> None:
        """Start the directories' threads, which call ``press()`` to wake the tier thread."""
        rate = self._config.compact_bytes_per_s // len(self._space.reclaimers)
        self._threads = [
            ReclaimThread(self.log, number, reclaimer, press=press, tidy_bytes_per_s=rate)
            for number, reclaimer in enumerate(self._space.reclaimers)
        ]

    @property
    def threads(self) -> list[LoopThread]:
        """The threads to supervise, once the tier has started."""
        return [each.thread for each in self._threads]

    def fileno(self) -> int:
        """Return a descriptor that is readable while the mover has completions to handle."""
        return self._medium.fileno()

    def count(self, keys: KeyArray) -> int:
        """Return how many of these keys the tier has."""
        return int(present(self.store, keys).sum())

    def may_return(self, keys: KeyArray) -> Mask:
        """Return which blocks the files may have after a crash, evicted ones too. Thread-safe."""
        return np.array(self._segments.has_records(key_names(keys)), np.bool_)

    def counters(self) -> dict[str, int]:
        """Return the counters, prefixed with ``nvme_``."""
        usage = self._segments.usage()
        stats = self.store.stats()
        figures = {**asdict(self.moves), **asdict(self._medium.figures)}
        figures |= {"blocks": stats.blocks, "evicted": stats.evicted}
        figures["evicted_persistent"] = self.evicted_persistent
        figures |= self.persistent_figures()
        figures["evicted_protected"] = self._tier.forced_evictions()
        figures |= self.guesses.outcomes()
        for name in ("live_bytes", "dead_bytes", "free_bytes", "user_bytes", "written_bytes"):
            figures[name] = getattr(usage, name)
        full, failed = self._segments.troubled_directories()
        figures |= {"full_disks": full, "failed_directories": failed}
        figures |= self.parity_figures() | self.wear_figures()
        if (lanes := self.lane_reads) is not None:
            figures["lane_reads"] = lanes.count("promoted")
            figures["lane_reads_repeated"] = lanes.count("failed")
            figures["lane_reads_off"] = not lanes.are_open
        return {f"nvme_{name}": int(value) for name, value in figures.items()}

    def persistent_figures(self) -> dict[str, int]:
        """Return the figures of the limit for persistent and held blocks. Thread-safe."""
        return {
            "persistent_bytes": self.persistent_bytes(),
            "persistent_free_bytes": self.persistent_room.free_bytes(),
            "refused_persistent": self.persistent_room.refused,
        }

    def wear_figures(self) -> dict[str, int]:
        """Return the figures of which drive writes a day consist. Thread-safe."""
        figures = {
            "device_bytes": self._device_bytes,
            "device_written_bytes": self.log.written_bytes,
        }
        if self.budget is not None:
            figures["budget_bytes_per_day"] = round(self._budget_bytes_per_day)
        return figures

    def parity_figures(self) -> dict[str, int]:
        """Return the figures of parity; none without it. Thread-safe."""
        if self.log.stripes is None:
            return {}
        stripes = self.log.stripes.directories
        figures = {"parity": stripes.parity, "lost_directories": len(stripes.lost)}
        return figures | {"repaired_pages": stripes.repaired_pages}

    @property
    def moves(self) -> TierFigures:
        """A copy of the counters of the mover and the lanes. Thread-safe."""
        figures = self.mover.moves
        return self.lane_reads.added_to(figures) if self.lane_reads else figures

    @property
    def evicted_persistent(self) -> int:
        """The number of persistent blocks evicted since the start. Thread-safe."""
        return self._tier.slots.evicted_persistent

    @property
    def losses(self) -> int:
        """A count that grows whenever a persistent block may have been lost. Thread-safe."""
        figures = self.mover.figures
        return figures.damaged + figures.unread + self.evicted_persistent + self.log.losses

    @property
    def guesses(self) -> Guesses:
        """The outcomes of prefetches into the upper tier. Thread-safe."""
        return self._above.guesses()

    @property
    def compression(self) -> CompressionFigures:
        """A copy of the compression counters. Thread-safe."""
        return replace(self._medium.figures)

    def usage(self) -> Usage:
        """Return the segment log's space usage. Thread-safe."""
        return self._segments.usage()

    def usable_bytes(self) -> int:
        """Return the bytes of persistent blocks that the files hold. Thread-safe."""
        config, capacity_bytes = self.log.config, self.usage().capacity_bytes
        spare = config.spare_of(capacity_bytes // config.segment_bytes // len(config.directories))
        return max(capacity_bytes - spare * len(config.directories) * config.segment_bytes, 0)

    def spare_bytes(self) -> int:
        """Return the bytes that ``sparing`` adds to the usable ones. Thread-safe."""
        config, capacity_bytes = self.log.config, self.usage().capacity_bytes
        row_bytes = len(config.directories) * config.segment_bytes
        reserved_bytes = reserved_of(capacity_bytes // row_bytes) * row_bytes
        return max(capacity_bytes - reserved_bytes - self.usable_bytes(), 0)

    def sparing(self) -> AbstractContextManager[None]:
        """Lift the limit for persistent and held blocks meanwhile. One thread may call."""
        return self.retention.restoring()

    def follow_replicas(self, has_replicas: Callable[[], bool]) -> None:
        """Let persistent blocks cross shares while a function is true. Any thread may call it."""
        self.retention.follow(Situation.REPLICATED, has_replicas)

    def health(self) -> DiskHealth:
        """Return the state of the disks. One thread may call."""
        log, lost, is_exhausted = self._segments, {}, False
        if log.stripes is not None:
            log.stripes.look()
            stripes, is_exhausted = log.stripes.directories, not log.stripes.takes_appends
            lost = {
                str(stripes.paths[at]): cause for at, cause in (stripes.lost | stripes.gone).items()
            }
        self._space.follow_capacity(usage := log.usage())
        troubles, is_squeezed = log.troubles(), self._space.is_squeezed(usage)
        slowest_ns = log.take_slowest_ns()
        lane_failure = ""
        if self.lane_reads is not None:
            lane_failure = self.lane_reads.take_read_failure()
            slowest_ns = max(slowest_ns, self.lane_reads.take_slowest_ns(time.monotonic_ns()))
        return DiskHealth(
            {} if is_exhausted else troubles,
            is_squeezed,
            slowest_ns,
            lost,
            is_exhausted,
            read_failure=log.take_read_failure() or lane_failure,
            persistent_shortage=self._take_shortage(),
        )

    def _take_shortage(self) -> str:
        told, self._refusals_told = self._refusals_told, self.persistent_room.refused
        refusal = "persistent blocks have found no room in the SSD tier or in their tenant's share"
        return self.persistent_room.shortage() or refusal * (self._refusals_told > told)

    def stop_compaction(self) -> None:
        """Stop compaction. Call this before stopping the tier thread, which compaction wakes."""
        for thread in self._threads:
            thread.stop()

    def close(self) -> None:
        """Release the directories; the mover must have stopped."""
        self._medium.close()
        self._segments.close()


def _paths_of(config: NvmeConfig) -> tuple[Path, ...]:
    return tuple(Path(part) for part in config.directories.split(":") if part)


def readable_directories(config: NvmeConfig) -> str:
    """Return the setting without the directories whose device fails, if parity may cover them."""

    def read_lists(path: Path) -> None:
        for name in filter(lambda name: name.endswith(".json"), os.listdir(path)):
            (path / name).read_bytes()

    def is_dead(path: Path) -> bool:
        return (error := failure_of(read_lists, path)) is not None and error.errno != errno.ENOENT

    paths = _paths_of(config)
    return ":".join(str(path) for path in paths if not (config.parity and is_dead(path)))


def _shape_of(
    config: NvmeConfig, above: StoreShape, found: FoundBlocks, *, is_compressed: bool
) -> StoreShape:
    """Return the shape of the tier's index, or raise ``ConfigError`` if it would lose blocks."""
    longest = found.longest_bytes
    if longest > above.block_bytes and not above.stated_bytes:
        raise ConfigError(
            f"the files have a block of {longest} bytes, but the capacities limit blocks to "
            f"{above.block_bytes}; set store.block_bytes to {longest}, or lower if it is cache"
        )
    shape = index_shape_of(config, above, is_compressed=is_compressed)
    if not (config.mean_block_bytes and is_compressed):
        return shape
    return replace(shape, capacity_bytes=max(shape.capacity_bytes, found.room_bytes(shape)))


def require_room_for(found: FoundBlocks, config: NvmeConfig, above: StoreShape) -> None:
    """Raise the ``ConfigError`` of a start that leaves persistent blocks no room."""
    is_compressed = config.compression != "none" or found.has_compressed
    shape = _shape_of(config, above, found, is_compressed=is_compressed)
    is_persistent = (worths := found.worths(())) != Worth.CACHE
    if unfit := int(np.count_nonzero(is_persistent & ~found.chosen_for(shape, worths))):
        shape_for = partial(index_shape_of, above=above, is_compressed=is_compressed)
        raise unfit_error(config, shape_for, unfit, found.blocks["length"][is_persistent])


def index_shape_of(config: NvmeConfig, above: StoreShape, *, is_compressed: bool) -> StoreShape:
    """Return the shape of the tier's index, as the settings give it."""
    factor = (len(_paths_of(config)) - config.parity) * (_COMPRESSED_FACTOR if is_compressed else 1)
    shape = StoreShape.of_tier(
        config.capacity_bytes * factor, above.block_bytes, above.stated_bytes
    )
    if not config.mean_block_bytes:
        return shape
    slots = (
        max(1, config.capacity_bytes // min(config.mean_block_bytes, above.block_bytes)) * factor
    )
    return replace(shape, slots=slots, least_bytes=min(shape.least_bytes, PAGE_BYTES))


def longest_block_for(config: NvmeConfig) -> int:
    """Return the tier's limit for blocks where none is set. A block lies within one file."""
    segment_bytes = config.segment_bytes or longest_segment_bytes(_paths_of(config))
    most_bytes = longest_block_in(segment_bytes or config.capacity_bytes // MIN_SEGMENTS)
    return max(min(longest_block_bytes(config.capacity_bytes), most_bytes), PAGE_BYTES)


def segment_bytes_of(config: NvmeConfig, block_bytes: int, usual_bytes: int = 0) -> int:
    """Return the size of the tier's files: as it is set, as they exist, or as suits the tier."""
    found, usual = longest_segment_bytes(_paths_of(config)), usual_bytes or block_bytes
    directories = len(_paths_of(config))
    fitting = fitting_segment_bytes(config.capacity_bytes, block_bytes, usual, found, directories)
    return config.segment_bytes or fitting


def _record_lost_files(config: NvmeConfig) -> None:
    """Count them as one discarded block, so that the last backup is spared."""
    DiscardRecord(readable_directories(config).split(":")).add(1)


def log_config_of(config: NvmeConfig, block_bytes: int, usual_bytes: int = 0) -> SegmentLogConfig:
    """Return the settings of the tier's log, or raise ``ConfigError``."""
    paths = _paths_of(config)
    least = MIN_SEGMENTS * longest_segment_bytes(paths)
    if not config.segment_bytes and config.capacity_bytes < least:
        raise ConfigError(
            f"nvme.capacity_bytes ({config.capacity_bytes}) must hold {MIN_SEGMENTS} of the "
            f"existing segment files; raise it to {least} or its former value. Less needs empty "
            f"directories, so back up persistent blocks and conversations first"
        )
    return SegmentLogConfig(
        directories=paths,
        capacity_bytes=config.capacity_bytes,
        segment_bytes=segment_bytes_of(config, block_bytes, usual_bytes),
        max_block_bytes=block_bytes,
        read_depth=config.read_depth,
        write_depth=config.write_depth,
        max_waiting=_MOST_MOVING + len(paths) * config.capacity_bytes // PAGE_BYTES,
        direct=config.direct,
        parity=config.parity,
    )
