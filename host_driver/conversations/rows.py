"""Cuts a conversation's rows into blocks. This does no input or output.

A full block has the key of ``block_chain``. The rows of an unfinished one travel once, as *parts*.
When its last rows come, the agent joins all parts under the block's key.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.operations.buffers import view_of
from kvlane.control.conversations import TOKEN_BYTES, ListedBlock
from kvlane.errors import ConfigError
from kvlane.keys import block_chain, block_key

Rows = NDArray[np.uint8]
"""Shape (tokens, row_bytes), contiguous."""
Tokens = NDArray[np.uint32]


@dataclass(slots=True)
class Increment:
    """Blocks for a draft. The first may be a join of ``sources``."""

    blocks: list[ListedBlock] = field(default_factory=list)
    sources: list[bytes] = field(default_factory=list)
    keys: list[bytes] = field(default_factory=list)
    """The key under which each block's new rows travel; empty if no row does."""
    rows: list[Rows] = field(default_factory=list)
    """The rows of each key. Only those that have waited are copies."""


@dataclass(frozen=True, slots=True)
class ChainPosition:
    """The end of the rows that the agent has."""

    block_tokens: int
    parent: bytes
    """The key of the last full block, or the root key."""
    tokens: int = 0
    parts: tuple[ListedBlock, ...] = ()

    def after(self, blocks: Sequence[ListedBlock]) -> ChainPosition:
        """Return the position behind further blocks, which may replace parts."""
        full = [at for at, block in enumerate(blocks) if block.size == self.block_tokens]
        parent, parts = self.parent, (*self.parts, *blocks)
        if full:
            parent, parts = blocks[full[-1]].key, tuple(blocks[full[-1] + 1 :])
        tokens = blocks[-1].end if blocks else self.tokens
        return replace(self, parent=parent, tokens=tokens, parts=parts)

    def part(self, ids: Tokens, row_bytes: int) -> ListedBlock:
        """Return the next part."""
        key = block_key(self.parts[-1].key if self.parts else self.parent, ids, b"part")
        return ListedBlock(key, self.tokens, len(ids), len(ids) * row_bytes, ids.tobytes())

    def increment(self, ids: Tokens, runs: Sequence[Rows]) -> Increment:
        """Plan how new tokens travel; ``runs`` have their rows, and perhaps later ones."""
        size, row_bytes, begun = (
            self.block_tokens,
            runs[0].shape[1],
            self.tokens % self.block_tokens,
        )
        raw = b"".join([*(part.tokens for part in self.parts), ids.tobytes()])
        keys = block_chain(self.parent, ids := np.frombuffer(raw, np.uint32), size)
        first, step, length = self.tokens - begun, TOKEN_BYTES * size, size * row_bytes
        blocks = [
            ListedBlock(key, first + at * size, size, length, raw[at * step : (at + 1) * step])
            for at, key in enumerate(keys)
        ]
        sources = []
        if begun and keys:
            keys[0] = block_key(self.parts[-1].key, ids[begun:size], b"rest")
            sources = [*(part.key for part in self.parts), keys[0]]
        if (start := max(len(keys) * size, begun)) < len(ids):
            blocks.append(self.after(blocks).part(ids[start:], row_bytes))
            keys.append(blocks[-1].key)
        if len(runs) > 2:  # so that no block has to walk many short runs
            runs = np.concatenate(runs[:-1]), runs[-1]
        spans = pairwise([0, *(block.end - self.tokens for block in blocks)])
        return Increment(blocks, sources, keys, [span_of(runs, *each) for each in spans])


def span_of(runs: Sequence[Rows], start: int, end: int) -> Rows:
    """Return some rows of several runs; they are copied only if they lie in more than one."""
    pieces = []
    for run in runs:
        if start < len(run) and end > 0:
            pieces.append(run[max(start, 0) : end])
        start, end = start - len(run), end - len(run)
    return pieces[0] if len(pieces) == 1 else np.concatenate(pieces or [runs[0][:0]])


def rows_of(rows: Any, count: int) -> tuple[Rows, Any]:
    """View a caller's rows as bytes, and return the arrays whose type quantising must check."""
    if isinstance(rows, list | tuple):
        views = [view_of(row, f"rows[{at}]", False) for at, row in enumerate(rows)]
        if len({(view.nbytes, view.dtype) for view in views}) > 1:
            raise ConfigError("the rows differ in length or type; pass equal ones")
        array = np.stack([view.reshape(-1) for view in views]) if views else np.empty((0, 0))
    else:
        array = view_of(rows, "rows", False)
        views = [array]
    is_flat = array.ndim == 1 and array.size % max(count, 1) == 0
    if not array.ndim or not (is_flat or len(array) == count) or bool(array.size) != bool(count):
        raise ConfigError(
            f"{count} tokens have rows of the shape {array.shape}; pass one row for each token"
        )
    return array.reshape(-1).view(np.uint8).reshape(count, array.nbytes // max(count, 1)), views


def tokens_of(blocks: Sequence[ListedBlock]) -> Tokens:
    """Return the token ids of blocks."""
    return np.frombuffer(bytearray().join(block.tokens for block in blocks), np.uint32)
