"""The records that a new entry ends. Naming them all lets recovery do without times."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.layout import PAGE_BYTES, EntryKind
from dpu_agent.segments.locations import incarnation_of
from dpu_agent.segments.state import LogState
from dpu_agent.segments.writes.pending import Pending


class Shadows(NamedTuple):
    """The shadows of a run's first items. An item with several stands alone."""

    first: NDArray[np.int64]
    """The shadow in each item's own entry, or ``NOWHERE``."""
    more: tuple[int, ...] = ()
    """The further ones of the only item, which need a tombstone each."""


def shadows_of(log: LogState, item: Pending, count: int) -> Shadows:
    """Return the shadows of at least one item, and of at most ``count``."""
    if item.kind is EntryKind.MARK:
        return Shadows(np.zeros(count, np.int64))
    if not item.ends:
        starts = log.table.index.get(item.entries["key"][:count])
    elif _end_only_themselves(log, item, starts := np.array(item.ends[:count], np.int64)):
        return Shadows(starts)
    first = np.zeros(count, np.int64)
    for row in log.table.rows_in_use(starts):
        ended = _ended_by(log, item, starts.item(row))
        if len(ended) > 1 and row > 0:
            return Shadows(first[:row])
        if len(ended) > 1:
            return Shadows(np.array(ended[:1], np.int64), ended[1:])
        if ended:
            first[row] = ended[0]
    return Shadows(first)


def _end_only_themselves(log: LogState, item: Pending, ends: NDArray[np.int64]) -> bool:
    """Return whether all these records are synced, in segments in use, and without copies."""
    segments = map(log.table.in_use.get, set(incarnation_of(ends).tolist()))
    are_synced = all(each and each.commit.synced_through >= each.commit.given for each in segments)
    return are_synced and log.copies.keys().isdisjoint(item.ends[: len(ends)])


def _ended_by(log: LogState, item: Pending, start: int) -> tuple[int, ...]:
    """``start`` is one of the item's ``ends``, or the newest record of an append's key."""
    if not item.ends and log.table.life(start) not in (Life.LIVE, Life.DELETED):
        return ()
    is_copy = item.kind is EntryKind.BLOCK and bool(item.ends)
    chain = [start] if item.exact or is_copy else log.chain_of(start)
    return tuple(filter(log.table.is_needed, _with_older(log, chain)))


def _with_older(log: LogState, chain: list[int]) -> list[int]:
    """Add the records that ``chain`` shadows with entries that are not durable yet. A crash may
    lose such an entry, and the older record must not reappear."""
    found = list(chain)
    for place in found:
        known = log.table.find(place)
        if known is None:
            continue
        segment, entry = known
        is_durable = int(entry["page"]) * PAGE_BYTES < segment.commit.synced_through
        if not is_durable and (older := int(entry["shadow"])) and older not in found:
            found.append(older)
    return found
