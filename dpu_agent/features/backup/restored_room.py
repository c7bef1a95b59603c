"""Chooses the blocks of a backup that fit beside those that an agent must keep."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.core.block_entries import Entries, are_persistent, keys_in
from dpu_agent.features.backup.packs import rooms_of
from dpu_agent.features.backup.parts import BackupParts
from dpu_agent.features.conversations.ledger import Ledger
from dpu_agent.tiers.lower_tier import Mask, fitting_count
from kvlane.errors import CapacityError, ConfigError, StorageError

_FILLED = 0.85
"""Blocks that may be evicted fill this part of the room, so that they evict no others."""


class _RoomLimit(NamedTuple):
    """One limit of the lowest tier, with the part of it that each block takes."""

    rooms: NDArray[np.int64]
    usable: int
    spare: int = 0
    unit: str = "bytes"


def fitting(parts: BackupParts, entries: Entries, is_needed: Mask, is_listed: Mask) -> Mask:
    """Choose all needed blocks, or raise. The room that is still free goes to the blocks of
    conversations, and then to the newest others."""
    lowest, files = parts.tiers.ports[0].stores[-1], parts.files
    if files is not None and not files.log.takes_appends():
        raise StorageError("the files take no blocks; see `kvlane storage status`")
    is_short = entries["length"] <= lowest.block_bytes
    if (is_needed & ~is_short).any():
        raise ConfigError(
            f"the backup has a block of {entries['length'][is_needed].max()} bytes, and the limit "
            f"is {lowest.block_bytes}; raise store.block_bytes"
        )
    present = parts.blocks.reader().entries()
    own = _kept_entries(parts, present)
    is_chosen: Mask = np.isin(keys_in(entries), keys_in(own))
    order = np.lexsort((-np.arange(len(entries)), ~is_listed, ~is_needed))
    order = order[(is_short & ~is_chosen)[order]]
    needed = int(is_needed[order].sum())
    limits = _limits(parts, np.concatenate([own, entries[order[:needed]]]))
    # A burst may have filled the spare room of the backup's agent. Once that room is used, the
    # next stores evict. So it is left alone if the agent must keep blocks beyond the backup's.
    uses_spare = len(own) == int((is_chosen & is_needed).sum())
    for limit in reversed(limits):  # the error names the files, which are smaller than their index
        most = limit.usable + (limit.spare if uses_spare else 0)
        taken = int(limit.rooms.sum())
        if needed and taken > most:
            raise CapacityError(
                f"the persistent and held blocks of backup and agent need {taken} {limit.unit}, "
                f"and the agent has room for {most}; raise its capacity, or restore single tenants"
            )
    is_chosen[order[:needed]] = True
    is_present = np.isin(keys_in(entries), keys_in(present))
    is_chosen |= is_present & is_short
    order = order[~is_present[order]]
    limits = _limits(parts, np.concatenate([present, entries[order]]))
    count = min(fitting_count(each.rooms, int(_FILLED * each.usable)) for each in limits)
    is_chosen[order[: max(count - len(present), 0)]] = True
    return is_chosen


def _limits(parts: BackupParts, entries: Entries) -> list[_RoomLimit]:
    shape, files = parts.tiers.ports[0].stores[-1].shape, parts.files
    limits = [
        _RoomLimit(shape.rooms_of(entries["length"]), shape.capacity_bytes),
        _RoomLimit(np.ones(len(entries), np.int64), shape.slots, unit="slots"),
    ]
    if files is not None:
        lengths = entries["stored_length" if files.compresses else "length"]
        limits.append(_RoomLimit(rooms_of(lengths), files.usable_bytes(), files.spare_bytes()))
    return limits


def _kept_entries(parts: BackupParts, entries: Entries) -> Entries:
    """Return the persistent and held ones of the agent's blocks."""
    held = parts.in_ledger(_held_keys, parts.keeper.ledger)
    keys = keys_in(entries)
    return entries[are_persistent(entries) | np.isin(keys, np.array(held, keys.dtype))]


def _held_keys(ledger: Ledger) -> list[bytes]:
    """All drafts count as held, because their commits need room in the lowest tier."""
    return [*(key for _, key, _ in ledger.tree.held()), *ledger.drafts.keys]
