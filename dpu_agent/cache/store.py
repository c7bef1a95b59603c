"""The block store: maps keys to slots, and decides when a slot is written, read or evicted.

Callers write payload between ``reserve`` and ``publish``, and read it between ``pin`` and
``unpin``; at other times the store may move it. Any thread may call; a lock serialises the batches.
The properties take no lock and may lag. If the policy fails, blocks are evicted in slot order.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import GATE_WORDS, enter, leave
from dpu_agent.base.interface import StoreStats
from dpu_agent.cache import _shared_store_kernels as kernels
from dpu_agent.cache._demotion_kernels import Victims, hold, peek, spare_blocks, unpin_held
from dpu_agent.cache._extent_kernels import Extents as Extents
from dpu_agent.cache._guess_kernels import publish_guess
from dpu_agent.cache._note_kernels import new_notes
from dpu_agent.cache._presence_kernels import read_published
from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._slot_kernels import (
    _SPARED,
    END_OF_LIST,
    RING_SLOTS,
    are_spared,
    new_ledger,
    new_slot_table,
)
from dpu_agent.cache._source_kernels import SHARE_BITS
from dpu_agent.cache._store_kernels import ANY_FREE, AT_ONCE, slot_offsets
from dpu_agent.cache._store_kernels import Statuses as Statuses
from dpu_agent.cache._tally_kernels import begin_tallies
from dpu_agent.cache._waiting_kernels import add_waiting
from dpu_agent.cache.held_keys import HeldKeys
from dpu_agent.cache.index import key_words, new_index
from dpu_agent.cache.policy.base import ANYBODY, EvictionPolicy, SlotArray
from dpu_agent.cache.policy.classic import LruPolicy
from dpu_agent.cache.policy.persistent_last import persistent_last
from dpu_agent.cache.policy.tenant_shares import OwnerFigures, TenantShares
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cache.stamps import SlotStamps
from dpu_agent.cache.tallies import Tallies
from kvlane.capsule import KeyArray
from kvlane.errors import ConfigError
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_BLOCK_BYTES, MIN_BLOCK_BYTES

CROWDED_FACTOR = 3
"""A block that pins leave no hole asks for so many times its room."""


@dataclass(frozen=True, slots=True)
class Guesses:
    """Counts of the blocks that were prefetched into a store."""

    open: int
    """Blocks that are in the store and still unread."""
    open_bytes: int
    useful: int
    useful_bytes: int
    wasted: int
    """Blocks that were removed unread."""
    wasted_bytes: int

    def outcomes(self) -> dict[str, int]:
        """Return the useful and wasted counts, under names that begin with ``prefetch_``."""
        names = ("useful", "useful_bytes", "wasted", "wasted_bytes")
        return {f"prefetch_{name}": getattr(self, name) for name in names}


class ShareFigures(NamedTuple):
    """An owner's part of a tier."""

    name: str
    share_blocks: int
    blocks: int
    evicted: int
    share_bytes: int
    used_bytes: int


class BlockStore:
    """Blocks by key: up to ``capacity_blocks`` of them, each of up to ``block_bytes``.

    ``keys`` are uint8 of shape (n, 32), slots and lengths int64 of shape (n,), generations
    and checksums uint32. ``now`` is in nanoseconds. Slots that are not in the state that a
    call needs are an error of the program: ``AssertionError``, and nothing has changed.
    """

    def __init__(
        self,
        *,
        capacity_blocks: int,
        block_bytes: int,
        policy: EvictionPolicy,
        seed: int,
        may_refuse: bool = True,
        shape: StoreShape | None = None,
        extents: Extents | None = None,
    ) -> None:
        """``seed`` (up to 256 bits) keys the index's hash and must be secret from hosts.
        ``may_refuse`` lets the policy refuse new blocks. Invalid sizes raise ``ConfigError``.
        Without a ``shape`` each block takes ``block_bytes``, at a place that its slot gives."""
        if not MIN_BLOCK_BYTES <= block_bytes <= MAX_BLOCK_BYTES:
            raise ConfigError(
                f"block_bytes must be {MIN_BLOCK_BYTES} to {MAX_BLOCK_BYTES}, not {block_bytes}"
            )
        self.capacity_blocks = capacity_blocks
        self.block_bytes = block_bytes
        self.shape = shape = shape or StoreShape.of_equal_slots(capacity_blocks, block_bytes)
        self.policy, self.extents = policy, extents
        if isinstance(policy, TenantShares) and shape.units != capacity_blocks:
            policy.count_in(shape.units)
        self.held: HeldKeys | None = None
        """The held keys, if this is an agent's lowest tier."""
        self._untold_fault = [True]
        self._tallies: Tallies | None = None
        self._fleeting: Sequence[int] = ()
        self._gate = np.zeros(GATE_WORDS, np.int64)
        by_key = new_index(capacity_blocks, seed)
        self.table = new_slot_table(capacity_blocks)
        """``arrays.table`` for Python, which reads columns by name. ``ledger`` is alike."""
        self.ledger = new_ledger(
            capacity_blocks, shape.capacity_bytes, shape.unit_bytes, shape.least_bytes
        )
        self.arrays = StoreArrays(
            by_key=by_key,
            table=self.table,
            ledger=self.ledger,
            policy=policy.calls,
            block_bytes=block_bytes,
            may_refuse=may_refuse,
            gate=Address(self._gate.ctypes.data),
            sources=np.empty(0, np.uint16),
            extents=extents.address if extents else NULL,
        )
        self.changed_slots = np.zeros(RING_SLOTS, np.int32)
        self.ledger["changed_slots"] = self.changed_slots.ctypes.data
        self._notes = new_notes(capacity_blocks)
        self.ledger["notes"] = self._notes.address
        self.stamps = SlotStamps(self.table)
        self.waiting_address: Address[int] = Address(self.ledger["waiting"].ctypes.data)
        """The count of waiters, to which the room queue adds its tickets."""
        self._queued_hosts = 0

    @classmethod
    def of_shape(
        cls,
        shape: StoreShape,
        policy: EvictionPolicy,
        seed: int,
        extents: Extents | None = None,
        *,
        may_refuse: bool = True,
    ) -> BlockStore:
        """Create a tier's store, which records namespaces. A tier in memory has ``extents``."""
        store = cls(
            capacity_blocks=shape.slots,
            block_bytes=shape.block_bytes,
            policy=policy,
            seed=seed,
            may_refuse=may_refuse,
            shape=shape,
            extents=extents,
        )
        store.note_sources()
        return store

    @classmethod
    def lowest(
        cls,
        shape: StoreShape,
        policy: EvictionPolicy,
        seed: int,
        extents: Extents | None = None,
        persistent: NDArray[np.bool_] | None = None,
    ) -> BlockStore:
        """Create the store of an agent's lowest tier; see ``persistent_last``."""
        held, marks = HeldKeys(), np.zeros(shape.slots, bool) if persistent is None else persistent
        store = cls.of_shape(shape, persistent_last(policy, marks, held), seed, extents)
        store.held = held
        held.attach(store.arrays, store._gate)
        return store

    def note_sources(self) -> None:
        """Start to record each block's namespace. Call this before handing out ``arrays``."""
        if not len(self.arrays.sources):
            self.arrays = self.arrays._replace(sources=np.zeros(self.capacity_blocks, np.uint16))

    def tally_into(self, tallies: Tallies) -> None:
        """Count the room of the present and future blocks of some tenants."""
        begin_tallies(self.arrays, Address(tallies.by_source.ctypes.data))
        self._tallies = tallies  # the ledger's address keeps nothing alive

    def are_tallied(self, slots: SlotArray) -> NDArray[np.bool_]:
        """Return which slots belong to a tenant whose room is counted."""
        if self._tallies is None or not len(self.arrays.sources):
            return np.zeros(len(slots), np.bool_)
        found: NDArray[np.bool_] = self._tallies.by_source[self.arrays.sources[slots]] != 0
        return found | self._tallies.are_limited(self.arrays.by_key.keys[slots].view(np.uint8))

    def note_fleeting(self, sources: Sequence[int]) -> None:
        """Name the sources whose blocks are about to be deleted."""
        self._fleeting = sources

    def are_fleeting(self, slots: SlotArray) -> NDArray[np.bool_]:
        """Return which slots have one of these sources."""
        if not self._fleeting:
            return np.zeros(len(slots), np.bool_)
        return np.isin(self.arrays.sources[slots], self._fleeting)

    # Lookups that move nothing

    def exist(self, keys: KeyArray) -> Statuses:
        """Return OK or NOT_FOUND for each key. Pins nothing and counts no use."""
        return kernels.exist(self.arrays, key_words(keys))

    def being_written(self, keys: KeyArray) -> NDArray[np.bool_]:
        """Return for each key whether a writer has reserved it, and has not published it yet."""
        return kernels.being_written(self.arrays, key_words(keys))

    def match(self, keys: KeyArray, now: int = 0, owner: int = ANYBODY) -> int:
        """Return the length of the longest stored prefix of ``keys``, and report the chain to the
        policy as a request of ``owner``. Pins nothing and counts no use."""
        return kernels.match(self.arrays, key_words(keys), now, owner)

    def peek(self, keys: KeyArray) -> NDArray[np.int64]:
        """Return a row of slot, length and checksum for each key; -1 for a key without a block."""
        return peek(self.arrays, key_words(keys))

    def describe(self, slots: SlotArray) -> Victims:
        """Return the keys and metadata of the published blocks among these slots."""
        return read_published(self.arrays, slots)[0]

    # Reading

    def hold(self, keys: KeyArray) -> SlotArray:
        """Pin blocks as ``pin`` does, but count no use."""
        return hold(self.arrays, key_words(keys))

    def pin(self, keys: KeyArray, now: int) -> SlotArray:
        """Pin the block of each key and return its slot, or -1. A repeated key is pinned again."""
        return kernels.pin(self.arrays, key_words(keys), now)

    def unpin(self, slots: SlotArray, generations: NDArray[np.uint32]) -> NDArray[np.bool_]:
        """Unpin slots. Return, for each, whether it still has the generation that was pinned.

        False means that the slot now holds another block, which keeps its pins. The caller must
        discard the bytes that it read.
        """
        held, wrong = kernels.unpin(self.arrays, slots, generations.astype(np.int64))
        if wrong >= 0:
            raise AssertionError(f"slot {slots[wrong]} has no pin to give back")
        return held

    def let_move(self, slots: SlotArray, *, may: bool) -> None:
        """Let blocks move despite one pin of each, or take that back before ``unpin``."""
        kernels.rest(self.arrays, slots, 1 if may else -1)

    def generations(self, slots: SlotArray) -> NDArray[np.uint32]:
        """Generations of pinned or reserved slots."""
        generations: NDArray[np.uint32] = self.table["generation"][slots]
        return generations

    def lengths(self, slots: SlotArray) -> NDArray[np.int64]:
        """Payload bytes of pinned or reserved slots."""
        lengths: NDArray[np.uint32] = self.table["length"][slots]
        return lengths.astype(np.int64)

    def checksums(self, slots: SlotArray) -> NDArray[np.uint32]:
        """CRC-32 of the payload of pinned slots."""
        checksums: NDArray[np.uint32] = self.table["checksum"][slots]
        return checksums

    def owners(self, slots: SlotArray) -> NDArray[np.int64]:
        """Return the owners of pinned or reserved slots; ``ANYBODY`` without shares and sources."""
        owners = np.full(len(slots), ANYBODY)
        if isinstance(self.policy, TenantShares):
            owners = self.policy.owners_of(slots)
        if len(self.arrays.sources):
            owners |= self.arrays.sources[slots].astype(np.int64) << SHARE_BITS
        return owners

    @property
    def share_column(self) -> NDArray[np.int8] | None:
        """A view of every slot's share, if the store has shares."""
        return self.policy.owner_column if isinstance(self.policy, TenantShares) else None

    def slot_offset[Slots: (int, SlotArray)](self, slot: Slots) -> Slots:
        """Return the byte offset of a slot, or of an array of slots, in the payload memory."""
        offsets = slot_offsets(self.arrays, np.array(slot, np.int64).ravel())
        found: Any = (
            offsets.reshape(slot.shape) if isinstance(slot, np.ndarray) else int(offsets[0])
        )
        return cast(Slots, found)

    # Writing

    def reserve(
        self,
        keys: KeyArray,
        lengths: NDArray[np.int64],
        owner: int = ANYBODY,
        *,
        evicts: bool = True,
    ) -> tuple[SlotArray, Statuses]:
        """Reserve a slot for each new key of ``owner``. Return slots (-1 for none) and statuses.

        A status is OK, BAD_LENGTH, EXISTS or NO_SPACE. EXISTS: the key is published, is being
        written, or came earlier in the batch. NO_SPACE: the policy refused the block, or its room
        is pinned, being written, or held by ``keys``; a batch never evicts its own chain.
        Without ``evicts``, only free room is taken.
        """
        sizes = np.array(lengths, np.int64)
        slots, statuses, unfit = kernels.reserve(
            self.arrays, key_words(keys), sizes, owner, AT_ONCE if evicts else ANY_FREE
        )
        # A policy is a plug-in; its mistake must not overwrite what a reader is sending.
        if unfit >= 0:
            raise AssertionError(
                f"{type(self.policy).__name__} chose slot {unfit} for eviction, which is pinned "
                f"or not published"
            )
        return slots, statuses

    def trim(self, slot: int, length: int) -> None:
        """Shorten a reserved slot before its first byte is written. Its offset may change."""
        if not kernels.trim(self.arrays, slot, length):
            raise AssertionError(f"slot {slot} is not reserved for {length} bytes or more")

    def publish(self, slots: SlotArray, checksums: NDArray[np.uint32], now: int) -> None:
        """Make reserved slots visible, in one step, now that all their bytes are there."""
        wrong = kernels.publish(self.arrays, slots, checksums.astype(np.int64), now)
        self._require_writing(slots, wrong)

    def publish_guess(self, slot: int, checksum: int, now: int) -> None:
        """Publish one slot, and mark its block as prefetched."""
        if not publish_guess(self.arrays, slot, checksum, now):
            raise AssertionError(f"slot {slot} is not reserved")

    def guesses(self) -> Guesses:
        """Return the counts of prefetched blocks."""
        book = self._book()
        names = ("guessed", "guessed_bytes", "useful", "useful_bytes", "wasted", "wasted_bytes")
        return Guesses(*(book[name] for name in names))

    def abort(self, slots: SlotArray) -> None:
        """Free reserved slots and their keys. All writes into the slots must have ended."""
        self._require_writing(slots, kernels.abort(self.arrays, slots))

    def _require_writing(self, slots: SlotArray, wrong: int) -> None:
        if wrong >= 0:
            raise AssertionError(f"slot {slots[wrong]} is not reserved, or is listed twice")

    @contextmanager
    def quiet(self) -> Iterator[None]:
        """Hold the store's lock. Keep the body short, because all other threads wait."""
        enter(self.arrays.gate)
        try:
            yield
        finally:
            leave(self.arrays.gate)

    # Room

    @property
    def free_bytes(self) -> int:
        """The free room; 0 without a free slot."""
        book = self.ledger[0]
        return int(book["free_bytes"]) if book["free"] else 0

    @property
    def open_bytes(self) -> int:
        """The free room beyond that which ``keep_bytes_free`` holds back."""
        return self.free_bytes - int(self.ledger[0]["kept_bytes"])

    @property
    def usual_bytes(self) -> int:
        """The mean room of the present blocks, or the nominal one."""
        slots, free_bytes = self.ledger[["free", "free_bytes"]].item()
        if slots == self.capacity_blocks:
            return self.shape.nominal_bytes
        used_bytes = self.shape.capacity_bytes - int(free_bytes)
        return max(used_bytes // (self.capacity_blocks - int(slots)), self.shape.least_bytes)

    @property
    def usual_blocks(self) -> int:
        """The number of usual blocks that the store holds."""
        return max(1, min(self.shape.capacity_bytes // self.usual_bytes, self.capacity_blocks))

    @property
    def free_blocks(self) -> int:
        """The number of usual blocks that the free room holds."""
        return min(self.free_bytes // self.usual_bytes, self.free_slots)

    @property
    def free_slots(self) -> int:
        """The number of free slots."""
        return int(self.ledger[0]["free"])

    @property
    def open_blocks(self) -> int:
        """``free_blocks`` without those that ``keep_free`` holds back."""
        return self.open_bytes // self.usual_bytes

    def keep_bytes_free(self, nbytes: int) -> None:
        """Hold back room from STOREs that can wait, but leave the longest block its own."""
        most_bytes = self.shape.capacity_bytes - int(self.shape.room_of(self.block_bytes))
        self.ledger[0]["kept_bytes"] = min(nbytes, most_bytes)

    def keep_free(self, blocks: int) -> None:
        """Call ``keep_bytes_free`` for so many usual blocks."""
        self.keep_bytes_free(blocks * self.usual_bytes)

    def make_hole(self, room: int, *, spares_kept: bool = False) -> bool:
        """Return whether a block of ``room`` fits now, after moving others if need be. If not, ask
        for that room: see ``asked_bytes``."""
        is_free = (self.open_bytes if spares_kept else self.free_bytes) >= room
        if is_free and kernels.gather(self.arrays, room):
            return True
        self.asked_bytes = max(self.asked_bytes, room * (CROWDED_FACTOR if is_free else 1))
        return False

    @property
    def asked_bytes(self) -> int:
        """The largest room that a caller waits for. Demotion resets it; callers ask again."""
        return int(self.ledger[0]["asked_bytes"])

    @asked_bytes.setter
    def asked_bytes(self, nbytes: int) -> None:
        self.ledger[0]["asked_bytes"] = nbytes

    @property
    def crowded_blocks(self) -> int:
        """The number of blocks that found enough free bytes, but no hole between the pins."""
        return int(self.ledger[0]["crowded"])

    @property
    def used_table(self) -> NDArray[np.void]:
        """The part of the slot table that has ever been used."""
        return self.table[: self.ledger[0]["fresh"]]

    def freed_last(self, most: int) -> SlotArray:
        """Return up to ``most`` free slots, the latest first. No other thread may reserve."""
        slots, slot = list[int](), int(self.ledger[0]["free_head"])
        while slot != END_OF_LIST and len(slots) < most:
            slots.append(slot)
            slot = int(self.table["next_free"][slot])
        return np.array(slots, np.int64)

    def let_wait(self, hosts: int) -> None:
        """Set the number of hosts that wait outside the room queue. One thread may call.

        New STOREs that can wait go behind them.
        """
        if hosts != self._queued_hosts:
            add_waiting(self.waiting_address, hosts - self._queued_hosts)
            self._queued_hosts = hosts

    @property
    def has_waiting(self) -> bool:
        """Whether a host waits for room."""
        return bool(self.ledger[0]["waiting"])

    # Removal and reporting

    @property
    def evictable_blocks(self) -> int:
        """The number of blocks without a pin."""
        book = self.ledger[0]
        return max(0, int(book["blocks"] - book["pinned"]))

    @property
    def guessed_blocks(self) -> int:
        """The number of prefetched blocks that are still unread."""
        return int(self.ledger[0]["guessed"])

    @property
    def displaced_blocks(self) -> int:
        """The number of blocks that ``reserve`` has evicted for a new block."""
        return int(self.ledger[0]["displaced"])

    @property
    def demoted_blocks(self) -> int:
        """The number of blocks that were evicted ahead of need, for a lower tier to take."""
        return int(self.ledger[0]["demoted"])

    def delete(self, keys: KeyArray) -> Statuses:
        """Delete blocks; reads in progress still finish. Return OK for each published key, and
        NOT_FOUND for the others, including keys that are being written."""
        return kernels.delete(self.arrays, key_words(keys))

    def cancel_stores(self, keys: KeyArray) -> None:
        """Keep the STOREs that are writing these keys from publishing them."""
        if len(keys):
            kernels.cancel_stores(self.arrays, key_words(keys))

    def evict(self, keys: KeyArray) -> None:
        """Evict those of these blocks that have no pin."""
        slots = self.hold(keys)
        slots = slots[slots >= 0]
        unpin_held(self.arrays, slots, self.generations(slots).astype(np.int64), True)

    def spare(self, keys: KeyArray) -> None:
        """Keep the write budget from skipping these blocks, also those that are being written."""
        spare_blocks(self.arrays, key_words(keys))

    def unspare(self, keys: KeyArray) -> None:
        """Undo ``spare``, or a persistent STORE's mark, for blocks that stay cache after all."""
        slots = self.hold(keys)
        slots = slots[slots >= 0]
        with self.quiet():
            self.table["hold"][slots] &= ~np.uint32(_SPARED)
        unpin_held(self.arrays, slots, self.generations(slots).astype(np.int64), False)

    def are_spared(self, keys: KeyArray) -> NDArray[np.bool_]:
        """Return which blocks ``spare`` or a persistent STORE has marked."""
        slots = self.peek(keys)[:, 0]
        found: NDArray[np.bool_] = (slots >= 0) & are_spared(self.table[slots])
        return found

    def take_policy_fault(self) -> BaseException | None:
        """Return the policy's exception to the first caller after a fault, otherwise None."""
        if not self.ledger[0]["policy_faults"]:
            return None
        try:
            self._untold_fault.pop()
        except IndexError:
            return None
        return self.policy.take_fault() or RuntimeError("the policy did not say why it failed")

    def owner_figures(self) -> list[OwnerFigures]:
        """Return the counts of each share's owner, or an empty list if there are no shares."""
        return self.policy.figures() if isinstance(self.policy, TenantShares) else []

    def shares(self) -> list[ShareFigures]:
        """Return ``owner_figures`` in bytes, and with the shares in blocks too."""
        unit, usual = self.shape.unit_bytes, self._shown_bytes
        return [
            ShareFigures(
                each.name,
                each.entitled * unit // usual,
                each.blocks,
                each.evicted,
                each.entitled * unit,
                each.units * unit,
            )
            for each in self.owner_figures()
        ]

    @property
    def _shown_bytes(self) -> int:
        """The block in which figures count room: of the stated size, or else the usual one."""
        return self.shape.stated_bytes or self.usual_bytes

    def _book(self) -> dict[str, int]:
        """Return a consistent copy of the ledger."""
        books = np.empty_like(self.ledger)
        kernels.copy_ledger(self.arrays, books)
        return dict(zip(books.dtype.names or (), books[0].tolist(), strict=True))

    def stats(self) -> StoreStats:
        """Gauges and counters."""
        book, block_bytes = self._book(), self._shown_bytes
        return StoreStats(
            capacity_blocks=min(self.shape.capacity_bytes // block_bytes, self.capacity_blocks),
            block_bytes=block_bytes,
            used_bytes=book["capacity_bytes"] - book["free_bytes"],
            evicted=book["displaced"] + book["demoted"],
            **{field.name: book[field.name] for field in fields(StoreStats) if field.name in book},
        )


def empty_store() -> BlockStore:
    """Return a placeholder store that is meant to stay empty."""
    return BlockStore(capacity_blocks=1, block_bytes=MIN_BLOCK_BYTES, policy=LruPolicy(1), seed=0)
