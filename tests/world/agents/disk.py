"""A stand-in for an SSD with its segment log. The tiers and movers above it are the real ones."""

from __future__ import annotations

import ctypes
import itertools
import shutil
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import astuple, dataclass, field, replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cache.store import BlockStore
from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.segments.entry_list import DESCRIBING, HELD_ENTRY
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.locations import NOWHERE
from dpu_agent.segments.reads.cursor import LiveRecords
from dpu_agent.segments.requests import Completion, ItemStatus, Kept, Read, Record
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.lower_tier import Mask
from dpu_agent.tiers.movers.mover import TierMover
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from dpu_agent.tiers.requests import TierStack
from dpu_agent.tiers.ssd.cold_tier import ColdTier, TenantIds
from dpu_agent.tiers.ssd.found_blocks import FoundBlocks
from dpu_agent.tiers.ssd.medium import Space
from dpu_agent.tiers.ssd.retention import Situation
from dpu_agent.tiers.ssd.space_rules import persistent_bytes_of
from dpu_agent.tiers.thread import TierWork
from kvlane.base.seams import Clock
from kvlane.capsule import KeyArray
from kvlane.keys import key_names
from tests.world.agents.loop import VirtualLoop

CAPACITY_BYTES = 4 << 20
_LONGEST_REQUEST_S = 0.003
_Result = tuple[ItemStatus, int, int]


class SavedBlock(NamedTuple):
    """One record of the log."""

    facts: Kept
    content: bytes

    @property
    def is_sound(self) -> bool:
        """Whether a read would succeed."""
        return zlib.crc32(self.content) == self.facts.checksum


@dataclass
class Disk:
    """All that a machine keeps over a crash. The small files are real ones, in ``folder``."""

    folder: Path
    log_id: bytes
    blocks: dict[bytes, SavedBlock] = field(default_factory=dict)
    is_full: bool = False
    commits: frozenset[int] = frozenset()
    """The ids of the commits that the catalogue's versions have."""

    def copied_to(self, folder: Path) -> Disk:
        """Return a snapshot."""
        copied = shutil.copytree(self.folder, folder)
        return Disk(copied, self.log_id, dict(self.blocks), commits=self.commits)


class SimulatedLog:
    """A ``Medium`` whose requests take effect in order. A kill undoes unsynced deletions."""

    stripes, losses = None, 0

    def __init__(self, disk: Disk, loop: VirtualLoop, rng: Random) -> None:
        self._disk, self._loop, self._rng = disk, loop, rng
        self.config = SimpleNamespace(directories=[disk.folder])
        self.on_done: Callable[[], None] = lambda: None
        self._live = {each.facts.location: key for key, each in disk.blocks.items()}
        self._numbers = itertools.count(max(self._live, default=0) + 1)
        self._done: list[Completion] = []
        self._busy_until_s = 0.0

    def append(self, records: Sequence[Record], *, durable: bool) -> int:  # noqa: ARG002
        """Write blocks."""
        return self._start(lambda: map(self._write, records))

    def read(self, reads: Sequence[Read]) -> int:
        """Read blocks. A read that has begun outlasts their deletion."""
        found = [self._at(each.location) for each in reads]
        return self._start(lambda: map(_read_into, found, (each.address for each in reads)))

    def delete(self, locations: Sequence[int], *, durable: bool) -> int:  # noqa: ARG002
        """Forget blocks, which stay on the disk until they are buried."""
        for location in locations:
            self._live.pop(location, None)
        return next(self._numbers)

    def bury(self, keys: Sequence[bytes]) -> int:
        """Make the deletions of these keys durable."""
        return self._start(lambda: map(self._bury, keys))

    def mark(self, keys: Sequence[bytes]) -> int:
        """Make blocks persistent."""
        return self._start(lambda: map(self._mark, keys))

    def restamp(self, keys: Sequence[bytes], stamps: Sequence[int]) -> int:
        """Raise the stamps of blocks."""
        return self._start(lambda: map(self._mark, keys, stamps))

    def poll(self) -> Sequence[Completion]:
        """Return the new completions."""
        done, self._done = self._done, []
        return done

    def moved(self) -> Sequence[tuple[int, int]]:
        """Return no move."""
        return ()

    def keys_at(self, locations: Sequence[int]) -> Sequence[bytes]:
        """Return the keys of blocks."""
        return [self._live[each] for each in locations]

    def takes_appends(self) -> bool:
        """Return whether the disk has room."""
        return not self._disk.is_full

    def records(self) -> list[Kept]:
        """Return the live records."""
        return [self._disk.blocks[key].facts for key in self._live.values()]

    def listed(self) -> Iterator[LiveRecords]:
        """Yield the same as one segment."""
        rows = np.zeros(len(self._live), HELD_ENTRY)
        described = rows[["key", "sequence", *DESCRIBING]]
        for row, each in enumerate(self.records()):
            described[row] = astuple(each)
        yield LiveRecords(rows["sequence"].astype(np.int64), rows)

    def cursor(self, _tell: object) -> SimpleNamespace:
        """Return a ``SegmentCursor`` for that segment, which is open."""
        return SimpleNamespace(settled=tuple, rest=self.listed)

    def fetch(self, records: Sequence[Record]) -> Sequence[ItemStatus]:
        """Read records by key, at once."""
        found = [self._disk.blocks.get(each.key) for each in records]
        return [
            _read_into(saved, each.address)[0]
            if saved and saved.facts.checksum == each.checksum
            else ItemStatus.NOT_FOUND
            for saved, each in zip(found, records, strict=True)
        ]

    def _at(self, location: int) -> SavedBlock | None:
        return self._disk.blocks[self._live[location]] if location in self._live else None

    def _start(self, work: Callable[[], Iterator[_Result]]) -> int:
        ticket = next(self._numbers)

        def finish() -> None:
            statuses, locations, lengths = [*zip(*work(), strict=True)] or [()] * 3
            self._done.append(Completion(ticket, statuses, locations, lengths))
            self.on_done()

        begin_s = max(self._busy_until_s, self._loop.time())
        self._busy_until_s = begin_s + self._rng.uniform(1e-6, _LONGEST_REQUEST_S)
        self._loop.call_at(self._busy_until_s, finish)
        return ticket

    def _write(self, record: Record) -> _Result:
        if self._disk.is_full:
            return ItemStatus.IO_ERROR, NOWHERE, 0
        if former := self._disk.blocks.get(record.key):
            self._live.pop(former.facts.location, None)
        facts = Kept(record.key, next(self._numbers), *astuple(record)[2:])
        content = ctypes.string_at(record.address, record.length)
        self._disk.blocks[record.key] = SavedBlock(facts, content)
        self._live[facts.location] = record.key
        return ItemStatus.OK, facts.location, record.length

    def _bury(self, key: bytes) -> _Result:
        if (saved := self._disk.blocks.get(key)) and saved.facts.location not in self._live:
            del self._disk.blocks[key]
        return ItemStatus.OK, NOWHERE, 0

    def _mark(self, key: bytes, stamp: int | None = None) -> _Result:
        if not (saved := self._disk.blocks.get(key)) or saved.facts.location not in self._live:
            return ItemStatus.NOT_FOUND, NOWHERE, 0
        if self._disk.is_full:
            return ItemStatus.IO_ERROR, NOWHERE, 0
        if stamp is None:
            facts = replace(saved.facts, flags=EntryFlags.PERSISTENT)
        else:
            facts = replace(saved.facts, stamp=max(stamp, saved.facts.stamp))
        self._disk.blocks[key] = saved._replace(facts=facts)
        return ItemStatus.OK, NOWHERE, 0


def _read_into(saved: SavedBlock | None, address: int) -> _Result:
    if saved is None:
        return ItemStatus.NOT_FOUND, NOWHERE, 0
    ctypes.memmove(address, saved.content, len(saved.content))
    status = ItemStatus.OK if saved.is_sound else ItemStatus.BAD_CHECKSUM
    return status, saved.facts.location, len(saved.content)


class _SimulatedSpace(Space):
    def __init__(self, log: SimulatedLog) -> None:
        self._log = log

    def takes_blocks(self) -> bool:
        return self._log.takes_appends()

    def most_persistent_bytes(self) -> int:
        return persistent_bytes_of(CAPACITY_BYTES, 0)


class SimulatedFiles:
    """The part of ``NvmeTier`` that movers and features use."""

    mode, compresses, capacity_bytes = PrefetchMode.NONE, False, CAPACITY_BYTES
    budget = lane_reads = None

    def __init__(
        self, disk: Disk, log: SimulatedLog, top: BlockStore, address: int, sources: Sources
    ) -> None:
        """``address`` is that of the memory of ``top``."""
        self._disk, self.log = disk, log
        self.log_id, self.directories = disk.log_id, [disk.folder]
        shape = StoreShape.of_tier(CAPACITY_BYTES, top.block_bytes, top.block_bytes)
        self.store = BlockStore.lowest(shape, make_policy("lru", shape.slots), 0)
        tier = ColdTier(self.store, log, lambda *_: _SimulatedSpace(log))
        self.retention, self.persistent_room = tier.retention, tier.persistent_room
        tier.tenants = TenantIds(sources.id_of, sources.owner_of_id)
        tier.load(FoundBlocks(log.listed(), len(log.records())), 0)
        self.unreadable, self.may_be_persistent = tier.unreadable, tier.may_be_promised
        self.persistent_bytes, self.outdate = tier.kept_bytes, tier.outdate
        self.sync_stamps, self.is_persistent = tier.sync_stamps, tier.is_promised
        self.cold_keys: Counter[bytes] = Counter()
        self.mover = TierMover(top, tier, address)

    def follow_replicas(self, has_replicas: Callable[[], bool]) -> None:
        """Do as ``NvmeTier`` does."""
        self.retention.follow(Situation.REPLICATED, has_replicas)

    def start(self, press: Callable[[], None]) -> None:
        """Have each completion ask the mover for a turn."""
        self.log.on_done = press

    @property
    def losses(self) -> int:
        """The number of blocks that a read has found damaged."""
        return self.mover.figures.damaged

    def may_return(self, keys: KeyArray) -> Mask:
        """Return which blocks the disk has."""
        return np.array([key in self._disk.blocks for key in key_names(keys)], np.bool_)

    def usable_bytes(self) -> int:
        """Return the room."""
        return CAPACITY_BYTES

    def spare_bytes(self) -> int:
        """Return no further room."""
        return 0

    @contextmanager
    def sparing(self) -> Iterator[None]:
        """Do nothing, since the files never evict."""
        yield


class TiersOnLoop(TierWork):
    """Takes the movers' turns on a virtual loop. A turn begins at once, as if in a thread."""

    def __init__(self, loop: VirtualLoop, clock: Clock, tiers: TierStack) -> None:
        super().__init__(tiers, clock)
        self._loop, self._timer = loop, loop.call_soon(self.press)
        self._is_in_turn = self._is_pressed = False

    def start(self) -> None:
        """Do nothing."""

    def stop(self) -> None:
        """Do nothing."""

    def press(self) -> None:
        """Take turns until none is asked for, and set the timer."""
        self._is_pressed = True
        if self._is_in_turn or not self._loop.is_alive:
            return
        self._is_in_turn = True
        try:
            while self._is_pressed:
                self._is_pressed = False
                self._take_turn()
        finally:
            self._is_in_turn = False
        self._timer.cancel()
        if (wait_ns := self._next_turn_in_ns()) is not None:
            self._timer = self._loop.call_later(wait_ns / SECOND, self.press)
