"""The reads, writes and deletions of the agent's own blocks that several features share."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dpu_agent.cache.ages import expire_in_only_tier
from dpu_agent.cache.cursor import pieces
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import ANYBODY, SlotArray
from dpu_agent.cache.stamps import UNDATED, Stamps
from dpu_agent.cache.store import BlockStore, Statuses
from dpu_agent.cluster.protocol.stamps import ABSENT, VERSION, Versions
from dpu_agent.core.block_ages import BlockAges
from dpu_agent.core.block_entries import Bytes, TierReader
from dpu_agent.core.open_tiers import OpenedTiers
from dpu_agent.offload.frames import BODY_AT, data_key_id
from dpu_agent.offload.slots import SlotBytes
from dpu_agent.offload.summing import crc32_of
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.lower_tier import Mask, fitting_count, key_rows, reserve_for
from dpu_agent.tiers.movers.eviction import reserve_blocks, rooms_in
from dpu_agent.tiers.requests import (
    CopyDown,
    Delete,
    Discard,
    EndReplace,
    Expire,
    Persist,
    Promote,
    Release,
    Renew,
    Replace,
    Request,
    Reserve,
    SyncStamps,
)
from kvlane.base.seams import Clock
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.errors import StorageError
from kvlane.limits import MAX_BLOCK_BYTES, MAX_KEYS_PER_CAPSULE

OK = int(KeyStatus.OK)
NOT_FOUND = int(KeyStatus.NOT_FOUND)
Positions = NDArray[np.intp]
ON_THE_LOOP_BYTES = 1 << 20
"""A longer copy runs in a thread."""
_KEPT_AT_ONCE = 256
_TIERS_ANSWER_S = 30.0
_REPLACE_PAUSES_S = 0, 0.001, 0.005, 0.025
"""Other pins must end first, such as that of the promotion."""


class NewBlocks(NamedTuple):
    """Blocks to store, as the tiers are to have them. The callbacks take positions in ``keys``."""

    keys: KeyArray
    contents: Sequence[Bytes]
    checksums: NDArray[np.uint32]
    owners: NDArray[np.int64]
    are_wanted: Callable[[Positions], Mask] | None = None
    """Is asked just before blocks become visible."""
    move_on: Callable[[Positions], Awaitable[None]] | None = None
    """Takes published blocks out of the top tier, so that the next ones find room."""
    stored_s: ArrayLike = UNDATED
    """The Unix second of each block's first STORE."""


class LocalBlocks:
    """Lists, reads, stores, moves and deletes blocks. Runs on the loop, with named exceptions."""

    def __init__(self, tiers: OpenedTiers, sources: Sources, clock: Clock) -> None:
        top = tiers.ports[0]
        self.store = top.store
        self.stores = top.stores
        self.ages = BlockAges(top.stores, clock)
        self._blocks = top
        self._lower = tiers.lower
        self._clock = clock
        self._tiers, self._sources = tiers, sources
        self._slots = SlotBytes(top.store, top.pool.arena)
        self.files = tiers.files
        self.has_files = self.files is not None
        self.replacing = asyncio.Lock()
        """Is held while a block's bytes change, and by a backup while none may."""
        self._passing: set[asyncio.Future[None]] = set()
        """The pieces of all ``put`` calls that take room in the top tier."""

    def close(self) -> None:
        """Leave the lower tiers alone, which are about to close."""
        self._lower = None

    def _ask[T](self, request: Request[T]) -> asyncio.Future[T]:
        """Return the lower tiers' answer. Its pins last until the caller's next ``await``."""
        loop = asyncio.get_running_loop()
        answered: asyncio.Future[T] = loop.create_future()

        def deliver(result: T, release: Release) -> None:
            if not answered.done():
                answered.set_result(result)
            loop.call_soon(lambda: None if self._lower is None else release())

        def answer(result: T, release: Release) -> None:
            loop.call_soon_threadsafe(deliver, result, release)

        assert self._lower is not None
        self._lower.submit(request, answer)
        return answered

    # Reading

    def exist(self, keys: KeyArray) -> Statuses:
        """OK for each key that some tier has, else NOT_FOUND."""
        statuses = self.store.exist(keys)
        for store in self.stores[1:]:
            statuses[store.exist(keys) == OK] = OK
        return statuses

    def is_readable(self, keys: KeyArray) -> Mask:
        """True for each key with a block in some tier, unless its last read has failed."""
        found = self.is_in_files(keys)
        for store in self.stores:
            if store is not self._blocks.cold:
                found |= store.exist(keys) == OK
        return found

    def is_in_files(self, keys: KeyArray) -> Mask:
        """True for each key with a copy in the files, unless its last read has failed."""
        files, unreadable = self._blocks.cold, self._blocks.unreadable
        if files is None or unreadable is None:
            return np.zeros(len(keys), np.bool_)
        slots = files.peek(keys)[:, 0]
        found: Mask = (slots >= 0) & ~unreadable[slots]
        return found

    @contextmanager
    def kept(self, keys: KeyArray) -> Iterator[KeyArray]:
        """Pin blocks of the first tier without counting a use; gives the keys that no tier has."""
        slots = self.store.hold(keys)
        self.store.let_move(slots, may=True)
        try:
            missing = keys[slots < 0]
            for store in self.stores[1:]:
                missing = missing[store.exist(missing) != OK]
            yield missing
        finally:
            self.store.let_move(slots, may=False)
            self.unpin(slots)

    async def pinned_pieces(self, keys: KeyArray) -> AsyncIterator[tuple[Positions, SlotArray]]:
        """Pin blocks in the first tier, as many at a time as fit; yield their positions and slots.

        The caller unpins each piece. A block that never comes is absent, or has found no room.
        """
        rows = np.arange(len(keys))
        while len(rows):
            left = keys[rows]
            if self._lower is not None and (self.exist(left) != self.store.exist(left)).any():
                await self._ask(Promote(left))
            slots = self.store.pin(left, self._clock())
            if not (is_pinned := slots >= 0).any():
                return
            yield rows[is_pinned], slots[is_pinned]
            rows = rows[~is_pinned & self.is_readable(left)]

    def promote(self, keys: KeyArray, done: Callable[[Release], None]) -> None:
        """Promote as many blocks as fit; any thread may call. The tier thread then calls
        ``done(release)``, and the blocks stay in the first tier until ``release()``."""
        if (lower := self._lower) is not None:
            lower.submit(Promote(keys), lambda _refusals, release: done(release))

    def unpin(self, slots: SlotArray) -> None:
        """Give pins back; any thread may call."""
        pinned = slots[slots >= 0]
        self.store.unpin(pinned, self.store.generations(pinned))

    def reader(self) -> TierReader:
        """Return a reader of all tiers, for any one thread."""
        return TierReader(self._tiers, self._sources)

    def pinned_bytes(self, slot: int, most_bytes: int = MAX_BLOCK_BYTES) -> Bytes:
        """Return a pinned block or its start, which is valid until it is unpinned."""
        return self._slots.read(slot, most_bytes)

    async def data_key_ids(self, keys: KeyArray) -> list[bytes]:
        """Return the id of the data key that each block needs; empty for none."""
        ids = [b""] * len(keys)
        async for rows, slots in self.pinned_pieces(keys):
            try:
                for row, slot in zip(rows.tolist(), slots.tolist(), strict=True):
                    ids[row] = data_key_id(keys[row].tobytes(), self._slots.read(slot, BODY_AT))
            finally:
                self.unpin(slots)
        return ids

    @property
    def spare_blocks(self) -> int:
        """The number of copies that fit without an eviction. Files evict before they are full."""
        lowest = self.stores[-1]
        held_back = lowest.shape.capacity_bytes // 2 if self.files else 0
        return min(max(0, lowest.free_bytes - held_back) // self.usual_bytes, lowest.free_slots)

    def persistent_bytes(self) -> int:
        """The bytes of the persistent blocks."""
        return self.files.persistent_bytes() if self.files else 0

    def spare_persistent_bytes(self) -> int:
        """The room for further persistent blocks in the whole tier."""
        return self.files.persistent_room.free_bytes() if self.files else 0

    def keeps(self, keys: KeyArray) -> Mask:
        """True for each block that the files have as persistent, and can read."""
        return self.may_be_persistent(keys) & self.is_in_files(keys)

    @property
    def usual_bytes(self) -> int:
        """The mean room of a block in the tier that has the most."""
        return max(self.stores, key=lambda store: store.evictable_blocks).usual_bytes

    def lengths(self, keys: KeyArray) -> NDArray[np.int64]:
        """The bytes of each block, or 0 if it has gone. This counts no use."""
        by_tier = [store.peek(keys)[:, 1] for store in self.stores]
        lengths: NDArray[np.int64] = np.max(by_tier, axis=0, initial=0)
        return lengths

    def is_persistent(self, keys: KeyArray) -> Mask:
        """True for each block that was stored as persistent. Any thread may call."""
        return self.files.is_persistent(keys) if self.files else np.zeros(len(keys), np.bool_)

    def may_be_persistent(self, keys: KeyArray) -> Mask:
        """True for each block that was stored as persistent, or stems from files of version 1."""
        return self.files.may_be_persistent(keys) if self.files else np.zeros(len(keys), np.bool_)

    def are_needed(self, keys: KeyArray) -> Mask:
        """True for each block of a hold or a draft, or that is on its way to being persistent."""
        held = self.stores[-1].held
        assert held is not None
        is_needed = held.protects(keys, np.zeros(len(keys), np.int64))
        if self.files is not None:
            is_needed |= self.files.retention.are_spared(keys)
            for store in self.stores[:-1]:
                is_needed |= store.are_spared(keys) & ~self.is_in_files(keys)
        return is_needed

    def owners(self, keys: KeyArray) -> NDArray[np.int64]:
        """The owner of each block in the lowest tier."""
        slots = self.stores[-1].peek(keys)[:, 0]
        return np.where(slots >= 0, self.stores[-1].owners(np.maximum(slots, 0)), ANYBODY)

    # Versions, by which a cluster orders its writes

    def versions(self, keys: KeyArray) -> Versions:
        """Return each key's version: the checksum of its highest copy, and the highest stamp of
        its equal copies. Any thread may call."""
        found, words = np.zeros(len(keys), VERSION), key_words(keys)
        found["stamp"] = ABSENT
        for store in self.stores:
            slots, _, checksums = store.peek(keys).T
            if not len(rows := np.flatnonzero(slots >= 0)):
                continue
            stamps = store.stamps.of(slots[rows])
            # Without a pin, another key may have taken the slot by now.
            stamps *= (store.arrays.by_key.keys[slots[rows]] == words[rows]).all(axis=1)
            is_first = found["stamp"][rows] == ABSENT
            found["checksum"][rows[is_first]] = checksums[rows[is_first]]
            stamps[found["checksum"][rows] != checksums[rows]] = ABSENT
            found["stamp"][rows] = np.maximum(found["stamp"][rows], stamps)
        return found

    @property
    def highest_stamp(self) -> int:
        """The highest stamp that any block has had since the start."""
        return max(store.stamps.highest for store in self.stores)

    def stamp(self, keys: KeyArray, stamps: Stamps | int) -> None:
        """Raise the stamps of blocks in memory. ``persist`` and ``sync_stamps`` make them last."""
        versions = self.versions(keys)
        versions["stamp"] = stamps
        self.adopt(keys, versions)

    def adopt(self, keys: KeyArray, versions: Versions) -> None:
        """Do the same for the blocks that have the checksums of these versions."""
        for store in self.stores:
            with _pinned(store, keys) as slots:
                rows = np.flatnonzero(slots >= 0)
                rows = rows[store.checksums(slots[rows]) == versions["checksum"][rows]]
                if store is self._blocks.cold:  # one that is being replaced may have that checksum
                    rows = rows[self.is_in_files(keys[rows])]
                store.stamps.lift(slots[rows], versions["stamp"][rows])

    def stamp_unstamped(self, stamp: int) -> None:
        """Give a stamp to the blocks in files that have none, until the agent ends."""
        if (files := self._blocks.cold) is None:
            return
        for piece in pieces([files]):
            with _pinned(files, piece.keys[files.stamps.of(piece.slots) == 0]) as slots:
                unstamped = slots[(slots >= 0) & (files.stamps.of(slots) == 0)]
                files.stamps.assign(unstamped, np.full(len(unstamped), stamp))

    async def sync_stamps(self, keys: KeyArray) -> Mask:
        """Give the files the stamps that their blocks have now; return where that has failed."""
        has_failed, files = np.zeros(len(keys), np.bool_), self._blocks.cold
        if files is None or self._lower is None or not self.highest_stamp:
            return has_failed
        self.adopt(keys, self.versions(keys))  # a write may have ended since they were raised
        slots = files.peek(keys)[:, 0]
        if len(rows := np.flatnonzero((slots >= 0) & files.stamps.are_unsynced(slots))):
            has_failed[rows] = not await self._ask(SyncStamps(keys[rows]))
        return has_failed

    # Writing

    async def persist(self, keys: KeyArray) -> Statuses:
        """Sync blocks with their stamps; each is then OK, NOT_PERSISTENT or NOT_FOUND."""
        if self._lower is not None:
            await self._ask(Persist(keys))
        statuses = self.exist(keys)
        is_kept = self.is_in_files(keys) & self.is_persistent(keys)
        statuses[(statuses == OK) & ~is_kept] = KeyStatus.NOT_PERSISTENT
        statuses[await self.sync_stamps(keys)] = KeyStatus.NOT_PERSISTENT
        return statuses

    @asynccontextmanager
    async def superseding(self, keys: KeyArray) -> AsyncIterator[None]:
        """Let STOREs inside replace blocks. Files keep a block until its successor is written.

        A read that is under way may bring a block back, so that its STORE answers EXISTS.
        """
        if self._lower is None or not len(keys):
            self.store.delete(keys)
            yield
            return
        request = Replace(keys)
        try:
            await self._ask(request)
            yield
        finally:
            if self._lower is not None:
                await self._ask(EndReplace(request))

    @contextmanager
    def sparing(self, keys: KeyArray) -> Iterator[None]:
        """Let none of these blocks leave memory unwritten, not even one that comes meanwhile."""
        if self.files is None:
            yield
            return
        with self.files.retention.sparing(keys):
            try:
                yield
            finally:
                for store in self.stores[:-1]:
                    store.spare(keys)

    async def put(self, new: NewBlocks) -> None:
        """Store the blocks that no tier has, as far as they find room."""
        lengths = np.array([*map(len, new.contents)], np.int64)
        rows = np.arange(len(new.keys))
        while len(rows := rows[~self.is_readable(new.keys[rows])]):
            wanted = new.keys[rows], lengths[rows], new.owners[rows]
            must_queue = self._lower is not None and self.store.has_waiting
            if not must_queue:
                slots, statuses = reserve_for(self.store, *wanted, evicts=self._lower is None)
                lacks_room = bool((statuses == KeyStatus.NO_SPACE).all())
                if lacks_room and self._passing:  # another call has the room
                    await asyncio.wait(self._passing, return_when=asyncio.FIRST_COMPLETED)
                    continue
                must_queue = lacks_room and self._lower is not None
            if must_queue:
                slots, statuses = await self._reserve_in_turn(Reserve(*wanted))
            if (statuses == KeyStatus.NO_SPACE).all():
                return
            if (has_slot := slots >= 0).any():
                passing = asyncio.ensure_future(self._fill(new, rows[has_slot], slots[has_slot]))
                self._passing.add(passing)
                passing.add_done_callback(self._passing.discard)
                await asyncio.shield(passing)  # or a cancellation would leave the slots reserved
            rows = rows[statuses == KeyStatus.NO_SPACE]

    async def _reserve_in_turn(self, request: Reserve) -> tuple[SlotArray, Statuses]:
        def give_back(answered: asyncio.Future[tuple[SlotArray, Statuses]]) -> None:
            slots, _ = answered.result()
            self.store.abort(slots[slots >= 0])

        answered = self._ask(request)
        try:
            slots, statuses = await asyncio.shield(answered)
        except asyncio.CancelledError:
            request.cancel()
            answered.add_done_callback(give_back)
            raise
        # Another writer's block may have come and been demoted during the wait.
        is_second = (slots >= 0) & self.is_readable(request.keys)
        self.store.abort(slots[is_second])
        slots[is_second] = -1
        return slots, statuses

    async def _fill(self, new: NewBlocks, rows: Positions, slots: SlotArray) -> None:
        contents = [new.contents[row] for row in rows]
        copies = map(self._slots.write, slots.tolist(), contents)
        if sum(map(len, contents)) > ON_THE_LOOP_BYTES:
            is_wanted = await asyncio.to_thread(np.fromiter, copies, np.bool_)
        else:
            is_wanted = np.fromiter(copies, np.bool_)
        if new.are_wanted is not None:
            is_wanted &= new.are_wanted(rows)
        if not is_wanted.all():
            self.store.abort(slots[~is_wanted])
        stored_s = np.broadcast_to(new.stored_s, len(new.keys))[rows[is_wanted]]
        self.store.stamps.date(slots[is_wanted], self.ages.clock.from_wall(stored_s, self._clock()))
        self.store.publish(slots[is_wanted], new.checksums[rows[is_wanted]], self._clock())
        if new.move_on is not None:
            await new.move_on(rows[is_wanted])

    async def replace(self, keys: KeyArray, former_checksum: int, block: Bytes) -> bool:
        """Replace one block, unless it is in use, has gone, or has another checksum by now.

        It changes in the top tier, and stays pinned there until the lower ones have the new bytes.
        """
        was_below = self.store.exist(keys)[0] != OK
        if was_below and self._lower is not None:
            await self._ask(Promote(keys))
        slots = self.store.hold(keys)
        try:
            for pause_s in _REPLACE_PAUSES_S if slots[0] >= 0 else ():
                await asyncio.sleep(pause_s)
                if self._slots.rewrite(int(slots[0]), former_checksum, block, crc32_of(block.data)):
                    if self._lower is not None:
                        await self._ask(Renew(keys))
                    return True
            return False
        finally:
            self.unpin(slots)
            if was_below and self._lower is not None:
                self.demote(keys)

    async def renew(self, keys: KeyArray) -> None:
        """Write blocks to the lower tiers again. Those that cannot be promoted are dropped."""
        assert self._lower is not None
        async for rows, slots in self.pinned_pieces(keys):
            try:
                await self._ask(Renew(keys[rows]))
            finally:
                self.unpin(slots)

    async def delete(self, keys: KeyArray) -> Statuses:
        """Delete blocks from all tiers, with the statuses of a host's DELETE."""
        statuses = self.exist(keys)
        self.store.delete(keys)
        if self._lower is not None and not (await self._ask(Delete(keys))).is_durable:
            statuses[:] = KeyStatus.ABORTED
        return statuses

    async def expire(self, keys: KeyArray, max_age_s: int) -> None:
        """Delete those of a tenant's blocks that have reached its limit."""
        if self._lower is not None:
            await self._ask(Expire(keys, max_age_s))
        elif len(self.stores) == 1:
            last_s = self.ages.clock.read_s(self._clock()) - max_age_s
            expire_in_only_tier(self.store, keys, last_s)

    def discard(
        self,
        names: Sequence[bytes],
        tell: Callable[[bool], None] = lambda _: None,
        *,
        takes_persistent: bool = False,
    ) -> int:
        """Delete blocks, by default no persistent one, and count them. This blocks its thread.

        Any thread may then ``tell`` whether the deletion is durable.
        """
        keys = key_rows(names)
        if (lower := self._lower) is None:
            tell(True)
            return int(np.count_nonzero(self.store.delete(keys) == OK))
        counts: queue.SimpleQueue[int] = queue.SimpleQueue()
        lower.submit(
            Discard(keys, tell, takes_persistent), lambda count, _no_pins: counts.put(count)
        )
        try:
            return counts.get(timeout=_TIERS_ANSWER_S)
        except queue.Empty:
            raise StorageError("the tiers do not answer; see the agent's log") from None

    async def delete_older(self, keys: KeyArray, floors: Stamps) -> Statuses:
        """Delete the blocks whose stamps lie below their floors, with the statuses of a DELETE."""
        stamps, statuses = self.versions(keys)["stamp"], np.full(len(keys), NOT_FOUND, np.uint8)
        is_older = (stamps != ABSENT) & (stamps < floors)
        if self.files is not None:  # an evicted block may return after a crash
            is_older |= (stamps == ABSENT) & self.files.may_return(keys)
        rows = np.flatnonzero(is_older)
        for first in range(0, len(rows), MAX_KEYS_PER_CAPSULE):
            some = rows[first : first + MAX_KEYS_PER_CAPSULE]
            some = some[self.versions(keys[some])["stamp"] < floors[some]]
            statuses[some] = await self.delete(keys[some])
        return statuses

    async def delete_all(self) -> int:
        """Delete and count all blocks, or raise ``StorageError``."""
        count = 0
        for keys in (piece.keys for piece in pieces(self.stores, once=False)):
            for first in range(0, len(keys), MAX_KEYS_PER_CAPSULE):
                statuses = await self.delete(keys[first : first + MAX_KEYS_PER_CAPSULE])
                if (statuses == KeyStatus.ABORTED).any():
                    raise StorageError("the SSD tier takes no deletion; see the conditions")
                count += int(np.count_nonzero(statuses == OK))
        return count

    # Moving

    async def try_to_keep(self, keys: KeyArray) -> Mask:
        """Copy blocks to the lowest tier, and return which have found room there."""
        assert self._lower is not None
        is_kept = await self._ask(CopyDown(keys))
        return is_kept & ~await self.sync_stamps(keys)

    @property
    def piece_blocks(self) -> int:
        """The number of blocks that can come into the top tier together without evicting others."""
        return max(1, reserve_blocks(self.store.usual_blocks) // 2)

    async def keep(self, keys: KeyArray) -> None:
        """Copy the present blocks to the lowest tier, or raise ``StorageError``."""
        for first in range(0, len(keys) if self._lower else 0, _KEPT_AT_ONCE):
            piece = keys[first : first + _KEPT_AT_ONCE]
            for _ in range(2):  # a tier with a few large blocks may have no room at once
                piece = piece[~await self.try_to_keep(piece)]
                if not len(piece := piece[self.is_readable(piece)]):
                    break
            else:
                raise StorageError(
                    f"{len(piece)} blocks have not reached the lowest tier, which is full or has "
                    f"failed; see the conditions in `kvlane status`, and call again"
                )

    async def prefetch(self, keys: KeyArray) -> None:
        """Promote blocks, or renew them in the top tier, as far as they fill half of it."""
        rooms = np.stack([rooms_in(self.store, store, keys) for store in self.stores]).max(axis=0)
        keys = keys[: fitting_count(rooms, self.store.shape.capacity_bytes // 2)]
        keys = keys[self.exist(keys) == OK]
        for first in range(0, len(keys), _KEPT_AT_ONCE):
            async for _, slots in self.pinned_pieces(keys[first : first + _KEPT_AT_ONCE]):
                self.unpin(slots)

    def demote(self, keys: KeyArray) -> None:
        """Evict from the upper tiers the blocks that the lowest has."""
        if self.has_files:
            keys = keys[self.is_in_files(keys)]
        self.evict_from_upper_tiers(keys[self.stores[-1].exist(keys) == OK])

    def evict_from_upper_tiers(self, keys: KeyArray) -> None:
        """Evict the unpinned blocks from all tiers but the lowest."""
        for store in self.stores[:-1]:
            store.evict(keys)

    @property
    def tier_names(self) -> list[str]:
        """The names of the tiers from the top, as the metrics have them."""
        has_hbm = len(self.stores) - self.has_files > 1
        return [*["hbm"] * has_hbm, "memory", *["nvme"] * self.has_files]

    def count_by_tier(self, keys: KeyArray) -> list[int]:
        """Count the blocks by the highest tier that has them."""
        counts = []
        for store in self.stores:
            is_here = store.exist(keys) == OK
            counts.append(int(is_here.sum()))
            keys = keys[~is_here]
        return counts


@contextmanager
def _pinned(store: BlockStore, keys: KeyArray) -> Iterator[SlotArray]:
    slots = store.hold(keys)
    try:
        yield slots
    finally:
        pinned = slots[slots >= 0]
        store.unpin(pinned, store.generations(pinned))
