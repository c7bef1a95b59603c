"""The walk that removes a tenant's blocks from all tiers.

Invariants: a held block is removed only by an erasure, and a persistent one only if that is asked
for. The check for a hold and the removal run in the ledger's thread, in which holds change, and the
tier thread checks for persistence. The check of a stamp runs on the loop, on which stores stamp.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from queue import Empty, SimpleQueue

import numpy as np

from dpu_agent.base.key_set import KeySet
from dpu_agent.cache.cursor import PIECE_SLOTS, Piece, copies_of, pieces
from dpu_agent.cluster.protocol.limits import MS
from dpu_agent.cluster.protocol.stamps import OLDEST
from dpu_agent.conversations.feature import Conversations
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.local_blocks import NOT_FOUND
from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask
from dpu_agent.upkeep.clearing.finding import count_doubtful
from dpu_agent.upkeep.clearing.tenant_blocks import TenantBlocks
from dpu_agent.upkeep.traffic.feature import Traffic
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import StorageError
from kvlane.keys import key_names
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE

_DURABLE_WITHIN_S = 30.0


class Removal:
    """One walk, in a task's thread. With ``erases``, persistent and held blocks go too."""

    def __init__(
        self,
        parts: AgentParts,
        whose: TenantBlocks,
        *,
        erases: bool,
        takes_persistent: bool = False,
        persistent_before_ms: int = 0,
        once_persistent: KeySet | None = None,
    ) -> None:
        """With ``takes_persistent``, only held blocks stay.

        Else persistent ones, and those in ``once_persistent``, go only if their stamps are older
        than ``persistent_before_ms``.
        """
        self._floor, self._once_persistent = persistent_before_ms * MS, once_persistent or KeySet()
        self._parts, self._blocks = parts, parts.blocks
        self._whose, self._erases, self._takes_persistent = whose, erases, takes_persistent
        self._keeper = parts.feature(Conversations).keeper
        self._traffic = parts.feature(Traffic)
        self._figures = Counter[str]()
        self._is_durable = True
        self._kept_sample = [np.zeros(0, np.int64)]

    def spares(self, keys: KeyArray) -> Mask:
        """Return which blocks are here, and would outlast the walk. Any thread may call."""
        is_spared = np.zeros(len(keys), np.bool_)
        is_own = is_spared.copy()
        for piece, rows in copies_of(self._blocks.stores, keys):
            is_spared[rows] = True
            is_own[rows] |= self._whose.are_own(piece)
        if not self._erases:
            is_own &= ~self._blocks.are_needed(keys)
            if not self._takes_persistent:
                is_lasting = self._blocks.may_be_persistent(keys) | self._once_persistent.has(keys)
                is_own &= ~is_lasting | self._are_old(keys)
        is_spared &= ~is_own
        return is_spared

    def _are_old(self, keys: KeyArray) -> Mask:
        """A block that no cluster has stamped may be of any age."""
        stamps = self._blocks.versions(keys)["stamp"] if self._floor else np.zeros(len(keys))
        is_old: Mask = (stamps > OLDEST) & (stamps < self._floor)
        return is_old

    def run(self, advance: Advance) -> TaskOutcome:
        """Remove the blocks, and count them."""
        stores = self._blocks.stores
        kept = sum(self._count_lowest_copies(self._remove(each)) for each in self._pieces(advance))
        # A block may have been promoted behind the walk, and then evicted from the tier below.
        for piece in pieces(stores, once=False, tiers=len(stores) - 1):
            advance(0, 0)
            self._remove(piece)
        self._bury_evicted(advance)
        spared = np.concatenate(self._kept_sample)
        self._parts.on_loop(self._traffic.forget_all(self._whose.has_sampled, spared))
        verb = "erased" if self._erases else "cleared"
        figures = {f"{verb}_{unit}": self._figures[unit] for unit in ("blocks", "bytes")}
        outcome = TaskOutcome(figures=figures | ({} if self._erases else {"kept_blocks": kept}))
        if not self._erases:
            outcome.MergeFrom(self._left_in_doubt(advance))
        if not self._is_durable:
            outcome.is_flawed = True
            outcome.notes.append(
                f"The SSDs take no deletion, so {verb} blocks may return at the next start; see "
                f"`kvlane status`."
            )
        return outcome

    def _left_in_doubt(self, advance: Advance) -> TaskOutcome:
        """Tell of the blocks that would have gone, had their files named their namespace."""
        doubt = count_doubtful(self._parts, self._whose, advance)
        if not (count := doubt.cache_blocks + doubt.persistent_blocks * self._takes_persistent):
            return TaskOutcome()
        wider = " and ".join(f"tenant {name!r}" for name in sorted(doubt.tenants))
        note = (
            f"{count:,} blocks are left that may belong to what was named, because their files do "
            f"not tell their namespace; to remove them, clear "
            f"{'all tenants' if '' in doubt.tenants else wider}."
        )
        return TaskOutcome(is_flawed=True, figures={"doubtful_blocks": count}, notes=[note])

    def _pieces(self, advance: Advance) -> Iterator[Piece]:
        """Yield the blocks of all tiers, and report the progress."""
        stores = self._blocks.stores
        total_bytes = sum(store.stats().bytes for store in stores)
        done_bytes = 0
        for piece in pieces(stores, once=False):
            advance(min(done_bytes, total_bytes), total_bytes)
            done_bytes += int(piece.lengths.sum())
            for lower in stores[piece.tier + 1 :]:  # those copies go with this one
                done_bytes += int(piece.lengths[lower.exist(piece.keys) != NOT_FOUND].sum())
            yield piece
        advance(total_bytes, total_bytes)

    def _remove(self, piece: Piece) -> Piece:
        """Remove the tenant's blocks of a piece, and return those that stay."""
        piece = piece.only(self._whose.are_own(piece))
        if not len(piece.keys):
            return piece
        if self._erases:
            self._delete(piece.keys)
        else:
            self._discard(piece.keys)
        is_gone = self._blocks.exist(piece.keys) == NOT_FOUND
        gone = piece.only(is_gone)
        self._traffic.forget(gone.keys)
        self._kept_sample.append(self._traffic.sample_of(piece.keys[~is_gone]))
        self._figures.update(blocks=len(gone.keys), bytes=int(gone.lengths.sum()))
        return piece.only(~is_gone)

    def _bury_evicted(self, advance: Advance) -> None:
        """An eviction syncs no tombstone, so a crash could bring its block back."""
        files = self._blocks.files
        for _, records in files.log.cursor(life=Life.DELETED).rest() if files else ():
            names = records["key"][self._whose.may_have(records)]
            evicted = np.ascontiguousarray(names).view(np.uint8).reshape(-1, KEY_BYTES)
            for first in range(0, len(evicted), PIECE_SLOTS):
                advance(0, 0)
                keys = evicted[first : first + PIECE_SLOTS]
                self._discard(keys[self._blocks.exist(keys) == NOT_FOUND])

    def _delete(self, keys: KeyArray) -> None:
        for first in range(0, len(keys), MAX_KEYS_PER_CAPSULE):
            deleting = self._blocks.delete(keys[first : first + MAX_KEYS_PER_CAPSULE])
            self._is_durable &= KeyStatus.ABORTED not in self._parts.on_loop(deleting)

    def _discard(self, keys: KeyArray) -> None:
        """This waits for the tombstones, so that they do not pile up in memory."""
        ends: SimpleQueue[bool] = SimpleQueue()
        self._parts.on_loop(self._keeper.run(self._discard_unheld, keys, ends.put))
        try:
            self._is_durable &= ends.get(timeout=_DURABLE_WITHIN_S)
        except Empty:
            raise StorageError(
                "the SSDs do not answer; see `kvlane status`, and run the command again"
            ) from None

    def _discard_unheld(self, keys: KeyArray, tell: Callable[[bool], None]) -> None:
        keys = keys[~self._blocks.are_needed(keys)]
        if len(old := keys[self._are_old(keys)]):
            deleting = self._blocks.delete_older(old, np.full(len(old), self._floor))
            self._is_durable &= KeyStatus.ABORTED not in self._parts.on_loop(deleting)
        if not self._takes_persistent:
            keys = keys[~self._once_persistent.has(keys)]
        self._blocks.discard(key_names(keys), tell, takes_persistent=self._takes_persistent)

    def _count_lowest_copies(self, piece: Piece) -> int:
        """Count the blocks that no lower tier has, so that each counts once."""
        keys = piece.keys
        for lower in self._blocks.stores[piece.tier + 1 :]:
            keys = keys[lower.exist(keys) == NOT_FOUND]
        return len(keys)
