"""Deletes the frames whose data key is destroyed or foreign, before a new block would meet them.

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
            directory = self._directory
            if not directory.lacks_foreign and await asyncio.to_thread(
                directory.destroyed.are_none
            ):
                return True
            known, most = keys[self._blocks.exist(keys) == OK], self._blocks.piece_blocks
            pieces = [known[first : first + most] for first in range(0, len(known), most)]
            return all([await self._purge_piece(piece) for piece in pieces])
        except StorageError as error:
            _log.warning("blocks that are stored again cannot be checked: %s", error)
            return False

    async def _purge_piece(self, keys: KeyArray) -> bool:
        async with self._turn:
            ids: dict[int, bytes] = {}
            is_left = np.ones(len(keys), np.bool_)
            async for rows, slots in self._blocks.pinned_pieces(keys):
                try:
                    for row, slot in zip(rows.tolist(), slots.tolist(), strict=True):
                        head = self._blocks.pinned_bytes(slot, BODY_AT)
                        ids[row] = data_key_id(keys[row].tobytes(), head)
                finally:
                    self._blocks.unpin(slots)
                is_left[rows] = False
            destroyed, foreign = await asyncio.to_thread(self._unusable, {*ids.values()} - {b""})
            is_kept = self._blocks.keeps(keys)
            lost = [
                row
                for row, key_id in ids.items()
                if key_id in destroyed or (key_id in foreign and not is_kept[row])
            ]
            if lost and KeyStatus.ABORTED in await self._blocks.delete(keys[lost]):
                return False
            return not self._blocks.is_readable(keys[is_left]).any()

    def _unusable(self, ids: set[bytes]) -> tuple[set[bytes], set[bytes]]:
        """Return the destroyed keys among these, and those that the directory lacks."""
        directory = self._directory
        doubtful = ids if directory.lacks_foreign else ()
        foreign = {each for each in doubtful if directory.files.index.tenant_of(each) is None}
        return {each for each in ids if each in directory.destroyed}, foreign
