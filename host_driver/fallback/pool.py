"""The host's pool: the blocks and deletions of an outage. It answers as an agent would."""

from __future__ import annotations

import zlib
from collections import OrderedDict
from collections.abc import Callable, Sequence
from itertools import islice, takewhile

import numpy as np
from numpy.typing import NDArray

from host_driver.operations.buffers import (
    BlockList,
    Blocks,
    Keys,
    Positions,
    key_array,
    listed_blocks,
    listed_buffers,
    require_one_each,
)
from host_driver.results import RetrieveResult, StoreResult
from kvlane.capsule import KeyStatus
from kvlane.errors import CapacityError
from kvlane.keys import key_names
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane.namespace import Namespace

MOST_DELETIONS = 1 << 20
ENTRY_BYTES = 256
"""The memory that a block costs beside its payload."""
_BATCH_BYTES = 8 << 20

Change = tuple[bytes, int, bytes]
"""A key, the change's number, and the block, which is empty for a deletion."""


class HostPool:
    """Blocks in least recently used order. One thread calls at a time."""

    def __init__(self, capacity_bytes: int, namespace: Namespace) -> None:
        self._capacity_bytes, self.namespace = capacity_bytes, namespace
        self._blocks: OrderedDict[bytes, bytes] = OrderedDict()
        self._unsent: OrderedDict[bytes, int] = OrderedDict()
        self._deleted: OrderedDict[bytes, int] = OrderedDict()
        """This and ``_unsent`` have the number of each change that the agent lacks."""
        self._sums: dict[bytes, int] = {}
        self._used_bytes = self._changes = 0
        self.takes_blocks = True
        self.require_reachable: Callable[[BlockList], None] = lambda _blocks: None
        self.quantised_type = ""
        """The type as which the agent will quantise the blocks after the handover, if it does."""

    def __len__(self) -> int:
        return len(self._blocks)

    def store(
        self, keys: Keys, blocks: Blocks, *, persistent: bool = False, positions: Positions = None
    ) -> StoreResult:
        """Copy blocks into the pool; none of them is persistent."""
        names, listed = _names(keys), listed_blocks(blocks, self.namespace, self.quantised_type)
        require_one_each(len(names), listed.at(positions), "blocks")
        self.require_reachable(listed)
        statuses = np.full(len(names), KeyStatus.NO_SPACE, np.uint8)
        room_bytes = self._capacity_bytes if self.takes_blocks else 0
        for index, key in enumerate(names):
            cost_bytes = ENTRY_BYTES + int(listed.lengths[index])
            room_bytes -= cost_bytes  # a chain's end must not evict its start
            if key in self._blocks:
                self._blocks.move_to_end(key)
                statuses[index] = KeyStatus.EXISTS
            elif room_bytes >= 0:
                while self._used_bytes + cost_bytes > self._capacity_bytes:
                    self._remove(next(iter(self._blocks)))
                self._blocks[key] = listed.octets(index).tobytes()
                self._used_bytes += cost_bytes
                self._unsent[key] = self._changes = self._changes + 1
                statuses[index] = KeyStatus.OK
        self._touch(names)
        if persistent:
            statuses[statuses != KeyStatus.NO_SPACE.value] = KeyStatus.NOT_PERSISTENT
        return StoreResult(statuses)

    def retrieve(self, keys: Keys, into: Blocks, *, offset: int | None = None) -> RetrieveResult:
        """Copy blocks, or their parts from ``offset`` on, out of the pool."""
        names, listed = _names(keys), listed_buffers(into, self.namespace, offset)
        require_one_each(len(names), listed, "into")
        self.require_reachable(listed)
        statuses = np.full(len(names), KeyStatus.NOT_FOUND, np.uint8)
        lengths, checksums = np.zeros((2, len(names)), np.uint32)
        for index, key in enumerate(names):
            if (block := self._blocks.get(key)) is None:
                continue
            buffer = listed.octets(index)
            start, nbytes = (0, len(block)) if offset is None else (offset, len(buffer))
            if nbytes > len(buffer) or start + nbytes > len(block):
                statuses[index], lengths[index] = KeyStatus.BAD_LENGTH, len(block)
                continue
            buffer[:nbytes] = np.frombuffer(block, np.uint8, nbytes, start)
            statuses[index], lengths[index] = KeyStatus.OK, nbytes
            checksums[index] = self._sums[key] = self._sums.get(key) or zlib.crc32(block)
        self._touch(names)
        return RetrieveResult(statuses, lengths, checksums)

    def exist(self, keys: Keys) -> NDArray[np.bool_]:
        """Return for each key whether the pool has it."""
        return np.array([key in self._blocks for key in _names(keys)], np.bool_)

    def match(self, keys: Keys) -> int:
        """Return the length of the prefix that the pool has."""
        self._touch(found := [*takewhile(self._blocks.__contains__, _names(keys))])
        return len(found)

    def match_each(self, chains: Sequence[Keys]) -> NDArray[np.int64]:
        """Run ``match`` for many chains."""
        return np.array([self.match(chain) for chain in chains], np.int64)

    def delete(self, keys: Keys) -> NDArray[np.uint8]:
        """Delete here and note it for the agent. The keys are ABORTED, since it may have them."""
        names = _names(keys)
        if len(self._deleted) + len(names) > MOST_DELETIONS:
            raise CapacityError("too many deletions wait for the agent; repeat after the outage")
        for key in names:
            self._remove(key)
            self._deleted[key] = self._changes = self._changes + 1
        return np.full(len(names), KeyStatus.ABORTED, np.uint8)

    @property
    def unsent_changes(self) -> int:
        """The number of blocks and deletions that the agent lacks."""
        return len(self._unsent) + len(self._deleted)

    def next_deletions(self) -> list[Change]:
        """Return a batch of deletions for the agent."""
        return [(*each, b"") for each in islice(self._deleted.items(), MAX_KEYS_PER_CAPSULE)]

    def next_blocks(self) -> list[Change]:
        """Return a batch of blocks for the agent; a block waits for the deletion of its key."""
        batch, nbytes = [], 0
        for key, number in islice(self._unsent.items(), MAX_KEYS_PER_CAPSULE):
            if key not in self._deleted and nbytes < _BATCH_BYTES:
                batch.append((key, number, self._blocks[key]))
                nbytes += len(self._blocks[key])
        return batch

    def note_sent(self, batch: Sequence[Change]) -> None:
        """Forget the changes of a batch, but no later change of the same keys."""
        for key, number, block in batch:
            waiting = self._unsent if block else self._deleted
            if waiting.get(key) == number:
                del waiting[key]

    def clear(self) -> None:
        """Free all blocks."""
        self._blocks.clear()
        self._unsent.clear()
        self._sums.clear()
        self._used_bytes = 0

    def _touch(self, names: list[bytes]) -> None:
        """Count a use, from the chain's end on, because a chain is useless without its start."""
        for key in filter(self._blocks.__contains__, reversed(names)):
            self._blocks.move_to_end(key)

    def _remove(self, key: bytes) -> None:
        if (block := self._blocks.pop(key, None)) is not None:
            self._used_bytes -= ENTRY_BYTES + len(block)
            self._unsent.pop(key, None)
            self._sums.pop(key, None)


def _names(keys: Keys) -> list[bytes]:
    return key_names(key_array(keys))
