"""Deletes the frames whose data key is destroyed, before a new block would meet them.

Such a frame still holds its block's key. A STORE would answer EXISTS for a block that no host can
read. Only a frame's header names its data key, so frames are examined when their key comes again.
"""

from __future__ import annotations

import asyncio
import logging

import numpy as np

from dpu_agent.core.local_blocks import OK, LocalBlocks
from dpu_agent.offload.frames import BODY_AT, data_key_id
from dpu_agent.offload.key_directory import KeyDirectory
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.errors import StorageError

_log = logging.getLogger(__name__)


class FramePurge:
    """All methods belong to the agent's loop."""

    def __init__(self, directory: KeyDirectory, blocks: LocalBlocks) -> None:
        self._directory = directory
        self._blocks = blocks
        self._turn = asyncio.Lock()
        """A second purge of one key would delete the block that follows the first."""

    async def purge(self, keys: KeyArray) -> bool:
        """Delete the undecryptable frames among these blocks; False if one may be left."""
        try:
            if not (destroyed := await asyncio.to_thread(self._directory.destroyed_ids)):
                return True
            known, most = keys[self._blocks.exist(keys) == OK], self._blocks.piece_blocks
            pieces = [known[first : first + most] for first in range(0, len(known), most)]
            return all([await self._purge_piece(piece, destroyed) for piece in pieces])
        except StorageError as error:
            _log.warning("blocks that are stored again cannot be checked: %s", error)
            return False

    async def _purge_piece(self, keys: KeyArray, destroyed: frozenset[bytes]) -> bool:
        async with self._turn:
            lost: list[int] = []
            is_left = np.ones(len(keys), np.bool_)
            async for rows, slots in self._blocks.pinned_pieces(keys):
                try:
                    for row, slot in zip(rows.tolist(), slots.tolist(), strict=True):
                        head = self._blocks.pinned_bytes(slot, BODY_AT)
                        lost += [row] * (data_key_id(keys[row].tobytes(), head) in destroyed)
                finally:
                    self._blocks.unpin(slots)
                is_left[rows] = False
            if lost and KeyStatus.ABORTED in await self._blocks.delete(keys[lost]):
                return False
            return not self._blocks.is_readable(keys[is_left]).any()
