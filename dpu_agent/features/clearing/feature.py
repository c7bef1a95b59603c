"""Clearing as a feature of the agent.

Invariants: no persistent block and no held one is removed. The check for a hold and the removal run
in the ledger's thread, in which holds change, and the tier thread checks for persistence.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from queue import Empty, SimpleQueue

import numpy as np

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import Piece, pieces
from dpu_agent.core.feature import AgentParts, Feature
from dpu_agent.core.local_blocks import NOT_FOUND
from dpu_agent.core.long_tasks import LongTask
from dpu_agent.features.conversations.feature import Conversations
from dpu_agent.features.traffic.feature import Traffic
from dpu_agent.segments.requests import Advance
from dpu_agent.tenants.sources import tenant_id
from kvlane.control.conversations import require_name
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import ConfigError, StorageError
from kvlane.key_names import key_names

TASK = "clear"
_DURABLE_WITHIN_S = 30.0


def _is_durable(ends: SimpleQueue[bool]) -> bool:
    """Wait for a piece's tombstones, so that they do not pile up in memory."""
    try:
        return ends.get(timeout=_DURABLE_WITHIN_S)
    except Empty:
        raise StorageError("the SSDs do not answer; see `kvlane status`, and clear again") from None


class Clearing(Feature):
    """Runs the task on request."""

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        self._keeper = parts.feature(Conversations).keeper
        self._traffic = parts.feature(Traffic)

    def start_task(self, tenant: str) -> LongTask:
        """Begin to clear a tenant, or with an empty name all."""
        ids = self._ids_of(tenant) if tenant else None
        return self.parts.tasks.start(TASK, TASK, partial(self._clear, tenant, ids), 0)

    def _ids_of(self, tenant: str) -> list[int]:
        """A block names the longest tenant with a share that covers it, or else the shortest."""
        require_name(tenant, "the tenant")
        shares = self.parts.config().tenant_table().shares
        if len(names_of(tenant)) > 1 and tenant not in shares:
            raise ConfigError(
                f"the blocks of {tenant!r} are not told apart, because it has no share; clear "
                f"{names_of(tenant)[-1]!r}"
            )
        return [tenant_id(name) for name in {tenant, *shares} if tenant in names_of(name)]

    def _clear(self, tenant: str, ids: list[int] | None, advance: Advance) -> TaskOutcome:
        blocks = self.parts.blocks
        figures = Counter({"cleared_blocks": 0, "cleared_bytes": 0, "kept_blocks": 0})
        outcome = TaskOutcome()
        for piece in self._pieces(advance):
            if ids is not None:
                tenants = self.parts.sources.ids_of(piece.owners)
                piece = piece.only(np.isin(tenants, np.array(ids, np.uint64)))
            if not len(piece.keys):
                continue
            ends: SimpleQueue[bool] = SimpleQueue()
            self.parts.on_loop(self._keeper.run(self._discard_unheld, piece, ends.put))
            is_gone = blocks.exist(piece.keys) == NOT_FOUND
            gone = piece.only(is_gone)
            self._traffic.forget(gone.keys)
            outcome.is_flawed |= not _is_durable(ends)
            figures["cleared_blocks"] += len(gone.keys)
            figures["cleared_bytes"] += int(gone.lengths.sum())
            figures["kept_blocks"] += self._count_lowest_copies(piece.only(~is_gone))
        if outcome.is_flawed:
            outcome.notes.append(
                "The SSDs take no deletion, so cleared blocks may return at the next start; see "
                "`kvlane status`."
            )
        if tenant and not figures.total():
            outcome.notes.append(f"Tenant {tenant!r} has no blocks here; check its name.")
        outcome.figures.update(figures)
        return outcome

    def _pieces(self, advance: Advance) -> Iterator[Piece]:
        """Yield the blocks of all tiers, and report the progress."""
        stores = self.parts.blocks.stores
        total_bytes = sum(store.stats().bytes for store in stores)
        done_bytes = 0
        for piece in pieces(stores, once=False):
            advance(min(done_bytes, total_bytes), total_bytes)
            done_bytes += int(piece.lengths.sum())
            for lower in stores[piece.tier + 1 :]:  # those copies go with this one
                done_bytes += int(piece.lengths[lower.exist(piece.keys) != NOT_FOUND].sum())
            yield piece
        advance(total_bytes, total_bytes)

    def _discard_unheld(self, piece: Piece, tell: Callable[[bool], None]) -> None:
        blocks = self.parts.blocks
        blocks.discard(key_names(piece.keys[~blocks.are_needed(piece.keys)]), tell)

    def _count_lowest_copies(self, piece: Piece) -> int:
        """Count the blocks that no lower tier has, so that each counts once."""
        keys = piece.keys
        for lower in self.parts.blocks.stores[piece.tier + 1 :]:
            keys = keys[lower.exist(keys) == NOT_FOUND]
        return len(keys)
