"""The blocks of an agent's unheld conversations, which a restore into a full tier could evict."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.backup.parts import BackupParts
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import KeyArray
from kvlane.keys import key_names


class ExposedBlocks(NamedTuple):
    """One page of such blocks."""

    keys: KeyArray
    lengths: NDArray[np.int64]


def find_exposed(parts: BackupParts, advance: Advance) -> Iterator[ExposedBlocks]:
    """Yield the blocks that the agent has now."""
    last = 0
    while rows := parts.in_ledger(parts.keeper.ledger.tree.unheld_after, last):
        nodes, names, lengths = zip(*rows, strict=True)
        keys = key_rows(names)
        is_present = parts.blocks.is_readable(keys)
        yield ExposedBlocks(keys[is_present], np.array(lengths, np.int64)[is_present])
        last = nodes[-1]
        advance(0, 0)


def count_evicted(parts: BackupParts, pages: Iterable[ExposedBlocks]) -> int:
    """Count the blocks that are gone, although a conversation still lists them."""
    count = 0
    for keys, _ in pages:
        gone = key_names(keys[~parts.blocks.is_readable(keys)])
        count += len(set(gone).difference(parts.in_ledger(parts.keeper.ledger.unneeded, gone)))
    return count
