"""A small lower tier in memory, which the warm-up uses to load the tiers' kernels."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from dpu_agent.cache._demotion_kernels import evict_unspared, spare_blocks
from dpu_agent.cache._eviction_kernels import next_unprotected
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.server import CapsuleServer
from dpu_agent.data.state import Notices
from dpu_agent.data.tiering._room_queue_kernels import withdraw_all
from dpu_agent.data.tiering.awaited import AwaitedBlocks
from dpu_agent.data.tiering.room_queue import Need, RoomQueue
from dpu_agent.data.tiering.room_state import PATIENCE_NS
from dpu_agent.segments.requests import Completion, ItemStatus, Read, Record
from dpu_agent.segments.upkeep._check_kernels import checksums_of
from dpu_agent.tiers.lower_tier import key_rows
from dpu_agent.tiers.memory._block_copy_kernels import WITHIN_HOST, copy_blocks
from dpu_agent.tiers.movers.mover import Pace, TierMover
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from dpu_agent.tiers.movers.promotion import Wish
from dpu_agent.tiers.ssd._shuffle_kernels import shuffle, unshuffle
from dpu_agent.tiers.ssd.cold_tier import ColdTier
from dpu_agent.tiers.ssd.retention import EvictionRule
from kvlane.base.seams import Clock
from kvlane.capsule import KeyArray, Opcode
from kvlane.kernels.native.records import Address

_COLD_BLOCKS = 8


class _Memory:
    """A medium that does everything at once."""

    def __init__(self) -> None:
        self._blocks: dict[int, bytes] = {}
        self._tickets = 0
        self._done: list[Completion] = []

    def append(self, records: Sequence[Record], *, durable: bool) -> int:  # noqa: ARG002
        first = len(self._blocks) + 1
        for location, record in enumerate(records, first):
            self._blocks[location] = ctypes.string_at(record.address, record.length)
        return self._complete(list(range(first, first + len(records))))

    def read(self, reads: Sequence[Read]) -> int:
        for read in reads:
            ctypes.memmove(read.address, self._blocks[read.location], read.capacity)
        return self._complete([read.location for read in reads])

    def delete(self, locations: Sequence[int], *, durable: bool) -> int:  # noqa: ARG002
        return self._complete(list(locations))

    def bury(self, keys: Sequence[bytes]) -> int:  # noqa: ARG002
        return self._complete([])

    mark = bury

    def restamp(self, keys: Sequence[bytes], stamps: Sequence[int]) -> int:  # noqa: ARG002
        return self._complete([])

    def _complete(self, locations: list[int]) -> int:
        self._tickets += 1
        lengths = tuple(len(self._blocks[location]) for location in locations)
        statuses = (ItemStatus.OK,) * len(locations)
        self._done.append(Completion(self._tickets, statuses, tuple(locations), lengths))
        return self._tickets

    def poll(self) -> Sequence[Completion]:
        done, self._done = self._done, []
        return done

    def moved(self) -> Sequence[tuple[int, int]]:
        return ()

    def keys_at(self, locations: Sequence[int]) -> Sequence[bytes]:  # noqa: ARG002
        return ()


class TierRehearsal:
    """Implements ``TiersBelow`` in the server's own thread."""

    low_water_bytes = 1
    notices = Notices.ALL

    def __init__(self, hot: BlockStore, address: int, clock: Clock) -> None:
        """``address`` is the start of the upper store's slots."""
        self.store = BlockStore(
            capacity_blocks=_COLD_BLOCKS,
            block_bytes=hot.block_bytes,
            policy=make_policy("lru", _COLD_BLOCKS),
            seed=0,
        )
        self._hot = hot
        self._clock = clock
        cold = ColdTier(self.store, _Memory())
        _try_evictions(cold)
        self._mover = TierMover(hot, cold, address, Pace(PrefetchMode.NEXT_TURN))
        self.room = self._mover.room.new_lane()
        _try_room_queue(hot)
        _try_copies()
        hot.make_hole(hot.block_bytes)
        self._taken: list[AwaitedBlocks] = []

    def take(self, awaited: AwaitedBlocks) -> None:
        """Queue a waiting command for the next ``step``."""
        self._taken.append(awaited)

    def notice(self, chain: KeyArray) -> None:
        """Pass a chain to the mover for prefetching."""
        self._mover.notice(chain, self._clock())

    def forget(self, keys: KeyArray) -> None:
        """Delete blocks from the upper tier only."""
        self._hot.delete(keys)

    def step(self, server: CapsuleServer) -> None:
        """Do the work of the queued commands, and resume them."""
        now = self._clock()
        taken, self._taken = self._taken, []
        for awaited in taken:
            self._begin(awaited, server, now)
        while self._mover.step(now):
            pass

    def _begin(self, awaited: AwaitedBlocks, server: CapsuleServer, now: int) -> None:
        def resume(succeeded: bool = True) -> None:
            server.resume(awaited, now, succeeded=succeeded)

        if awaited.opcode is Opcode.DELETE:
            self._mover.delete(awaited.keys, resume, now)
        elif awaited.opcode is Opcode.STORE:
            self._mover.keep(awaited.keys, resume)
        else:
            self._mover.want(awaited.keys, partial(self._grant, resume), now)

    def _grant(self, resume: Callable[[], None], wish: Wish) -> None:
        resume()
        self._mover.end(wish)


def _try_evictions(tier: ColdTier) -> None:
    """Load the kernels that only a full tier needs."""
    none = tier.slots.slots_in(1, 0)
    tier.slots.take_victims(1, EvictionRule(0), None, is_late=True)
    tier.slots.protect(none, 0)
    tier.slots.relocate(none, none.reshape(0, 2))
    next_unprotected(tier.slots.protection.address, 0, 0, 1)
    evict_unspared(tier.store.arrays, none)
    spare_blocks(tier.store.arrays, key_words(key_rows([])))
    checksums_of(none, none)


def _try_room_queue(store: BlockStore) -> None:
    """Load the kernels that Python calls only when room is scarce."""
    queue = RoomQueue(store)
    need = Need(0, 0, is_promotion=True)
    queue.wait(need, lambda _now, is_last: None if is_last else need, 0)
    queue.step(0)
    queue.late_bytes(0)
    lane = queue.new_lane()
    withdraw_all(lane.address, 0)
    queue.step(PATIENCE_NS)


def _try_copies() -> None:
    """Load the kernels for compression and for copies between dram and hbm."""
    memory = (ctypes.c_char * 2)()
    address: Address[bytes] = Address(ctypes.addressof(memory))
    shuffle(address + 1, address, 1, 1)
    unshuffle(address, address + 1, 1, 1)
    copy_blocks(WITHIN_HOST.address, np.array([[address, address + 1, 1]], np.int64))
