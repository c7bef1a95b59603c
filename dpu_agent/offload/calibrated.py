"""The body of a frame that a calibrated step has made. It says all that decoding needs.

    tables' id (16) | passes (1) | is coded (1) | zeros (2) | position (4) | layout (60) | data

A block that the step must not or cannot code has its own bytes as the data.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from dpu_agent.offload.calibrated_head import HEAD, HEAD_BYTES
from dpu_agent.offload.calibration.coding import coder_for
from dpu_agent.offload.calibration.tables import Tables
from dpu_agent.offload.frames import Bytes, Recipe, damaged
from dpu_agent.offload.tables_directory import TablesDirectory
from kvlane.codecs.buffers import put
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.codecs.steps import BEST_QUALITY
from kvlane.errors import ConfigError
from kvlane.limits import MAX_LOSSY_PASSES


class BlockPast(NamedTuple):
    """The position of a block's first token, if known, and the lossy steps that it has passed."""

    position: int | None = None
    passes: int = 0


@dataclass(frozen=True, slots=True)
class Calibration:
    """The tables and the layout with which a session's blocks are coded."""

    tables: Tables
    layout: CacheLayout

    def encode(self, recipe: Recipe, block: Bytes, past: BlockPast, out: Bytes) -> int:
        """Write a block's body, and return its length. ``out`` has room for an uncoded one."""
        numbers, coded = self.layout.numbers, None
        may_round = len(block) == self.layout.block_bytes and past.passes < MAX_LOSSY_PASSES
        if may_round and past.position is not None:
            coder = coder_for(self.tables, recipe.quantise, numbers, recipe.dtype)
            coded = coder and coder.encode(block, past.position, recipe.group)
        data = coded if coded and len(coded) < len(block) else block.data
        passes, is_coded = past.passes + (data is coded), data is coded
        head = HEAD.pack(self.tables.id, passes, is_coded, past.position or 0, *numbers)
        return put(out, head) + put(out[HEAD_BYTES:], data)


def decode_body(
    directory: TablesDirectory, recipe: Recipe, body: Bytes, out: Bytes
) -> tuple[BlockPast, Calibration | None]:
    """Write the block, and tell how it was coded, if it was.

    Raises ``CodecError`` or ``MissingTablesError``.
    """
    if len(body) < HEAD_BYTES or not 1 <= recipe.group <= BEST_QUALITY:
        raise damaged("its body is cut off, or its quality is invalid")
    tables_id, passes, is_coded, position, *numbers = HEAD.unpack_from(body.data)
    if not is_coded:
        if len(body) != HEAD_BYTES + len(out):
            raise damaged("its length is wrong")
        out[:] = body[HEAD_BYTES:]
        return BlockPast(None, passes), None
    try:
        coder = coder_for(directory.get(tables_id), recipe.quantise, (*numbers,), recipe.dtype)
    except ConfigError:
        coder = None
    if coder is None or coder.layout.block_bytes != len(out):
        raise damaged("its layout is invalid")
    coder.decode(body[HEAD_BYTES:], position, out)
    return BlockPast(position, passes), Calibration(coder.tables, coder.layout)
