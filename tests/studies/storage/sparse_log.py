"""Writes a segment log whose payloads are holes, so that a small disk stands in for terabytes."""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.entry_list import EntryList, Life
from dpu_agent.segments.layout import FIRST_BATCH, MAX_ENTRIES_PER_BATCH, SegmentState, padded
from dpu_agent.segments.volume import DirectoryVolume, Manifest
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES

_SPARE_FILES, _SPARE_PART = 4, 100
"""The free files exceed the log's reserve, so that appends need no room on the disk."""


def keys_of(segment: int, count: int) -> KeyArray:
    """Return the keys of a segment's first blocks."""
    content = np.random.default_rng(segment).bytes(count * KEY_BYTES)
    return np.frombuffer(content, np.uint8).reshape(-1, KEY_BYTES)


class SparseLog:
    """A log in one directory. Its blocks consist of zeros, and every segment has its summary."""

    def __init__(
        self,
        block_bytes: int,
        blocks_per_segment: int,
        keys: Callable[[int, int], KeyArray] = keys_of,
    ) -> None:
        self._keys_of = keys
        self.block_bytes, self.blocks_per_segment = block_bytes, blocks_per_segment
        self._log_id = os.urandom(layout.LOG_ID_BYTES)
        self._checksum = zlib.crc32(bytes(block_bytes))
        batches = -(-blocks_per_segment // MAX_ENTRIES_PER_BATCH)
        summary_bytes = padded(blocks_per_segment * layout.SUMMARY_ENTRY.itemsize)
        self.segment_bytes = FIRST_BATCH + batches * layout.MAX_HEADER_BYTES + summary_bytes
        self.segment_bytes += blocks_per_segment * padded(block_bytes)

    def write(self, folder: Path, segments: int) -> None:
        """Create the folder with so many full segments, and with a few free ones."""
        folder.mkdir()
        with closing(DirectoryVolume(folder, "off")) as volume:
            volume.write_manifest(Manifest(self._log_id.hex(), 1))
        for number in range(segments + _SPARE_FILES + segments // _SPARE_PART):
            with (folder / f"segment-{number:06d}").open("wb", buffering=0) as file:
                file.truncate(self.segment_bytes)
                for offset, content in self._pieces(number).items() if number < segments else ():
                    os.pwrite(file.fileno(), content, offset)
        os.sync()  # or the agent's first direct read of each file would write it

    def _pieces(self, number: int) -> dict[int, bytes]:
        pieces, listed, end = {}, EntryList(), FIRST_BATCH
        all_entries, incarnation = self._entries(number), number + 1
        for first in range(0, len(all_entries), MAX_ENTRIES_PER_BATCH):
            entries = all_entries[first : first + MAX_ENTRIES_PER_BATCH]
            place = layout.BatchPlace(self._log_id, incarnation, end, first, self.segment_bytes, 1)
            nbytes = layout.header_nbytes(len(entries)) + len(entries) * padded(self.block_bytes)
            pieces[end] = layout.emit_header(place, entries, end, nbytes)
            listed.add(entries, layout.payload_offsets(end, entries["length"]), Life.LIVE)
            end += nbytes
        pieces[end] = listed.summary()
        summary = layout.Summary(len(listed), zlib.crc32(pieces[end]))
        sealed = layout.Superblock(
            SegmentState.SEALED, self.segment_bytes, self._log_id, incarnation, 2, end, summary
        )
        opened = layout.Superblock(
            SegmentState.OPEN, self.segment_bytes, self._log_id, incarnation, 1
        )
        return pieces | {each.page: each.emit() for each in (opened, sealed)}

    def _entries(self, number: int) -> Any:
        entries = np.zeros(count := self.blocks_per_segment, layout.ENTRY)
        entries["key"] = self._keys_of(number, count).copy().view(layout.ENTRY["key"]).ravel()
        entries["sequence"] = 1 + number * count + np.arange(count)
        entries["length"], entries["checksum"] = self.block_bytes, self._checksum
        entries["kind"] = layout.EntryKind.BLOCK
        return entries
