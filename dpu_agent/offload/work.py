"""The offloaded commands: a job, a STORE through a pipeline, a RETRIEVE of frames or with a step.

A command is a list of items. Each item is read from the host, computed in a thread, concluded in
the lane, and written to the host. ``compute`` changes only its item and its workspace. So a session
may end at any time, and a host gets no byte before its tag is verified.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.data._capsule_kernels import WHOLE
from dpu_agent.data.cipher.frame_mark import MARK_BYTES, mark_of
from dpu_agent.data.cipher.offloaded import DONE_PAIR, OffloadedCommand
from dpu_agent.offload.calibrated import BlockPast
from dpu_agent.offload.frames import damaged, is_self_checking, plain_length
from dpu_agent.offload.missing_keys import ForeignKeyError, OtherTenantsKeyError
from dpu_agent.offload.pipelines import Pipeline
from dpu_agent.offload.profile import Accelerators, Way
from dpu_agent.offload.slots import SlotBytes
from dpu_agent.offload.summing import crc32_of
from dpu_agent.offload.workspace_pool import AgentPools
from kvlane.capsule import CommandFlags, KeyStatus
from kvlane.codecs.run import run_steps
from kvlane.codecs.steps import CUSTOM, QUANTISE, Step, is_custom, unpack_steps
from kvlane.errors import (
    AuthenticationError,
    CodecError,
    ConfigError,
    MissingStepError,
    MissingTablesError,
    OutputTooSmallError,
    StorageError,
)
from kvlane.limits import MAX_BLOCK_BYTES

Bytes = NDArray[np.uint8]
_HEADER_BYTES = 256


class HostRange(NamedTuple):
    """A range of the host's memory."""

    addr: int = 0
    rkey: int = 0
    length: int = 0


@dataclass(slots=True)
class WorkItem:
    """One buffer or block of a command."""

    position: int
    """Index of the result that reports it."""
    source: HostRange
    target: HostRange
    room: int
    """Workspace bytes for its output."""
    status: KeyStatus = KeyStatus.OK
    start: int = 0
    """Offset of the part of the output that goes to the host."""
    length: int = 0
    checksum: int = 0
    stored_bytes: int = 0
    """The bytes in slots that a custom step reads for it."""


@dataclass(frozen=True, slots=True)
class Means:
    """The parts of the agent that one lane's commands use."""

    accelerators: Accelerators
    slots: SlotBytes
    max_block_bytes: int
    counts: Counter[str]
    pools: AgentPools


class Work:
    """One command. All methods but ``compute`` run in the lane's thread."""

    def __init__(self, command: OffloadedCommand, pipeline: Pipeline, means: Means) -> None:
        self.command, self.pipeline, self.means = command, pipeline, means
        self.descriptors: list[tuple[int, ...]] = command.descriptors.tolist()
        self._keys, self.slots = command.keys.copy(), command.slots.tolist()
        self.ways: list[Way] = []
        self.unreadable: list[int] = []
        """Positions of the blocks to delete before the response."""
        self.open_batches = 0
        self.is_cancelled = False

    @cached_property
    def _ranges(self) -> list[HostRange]:
        return [HostRange(*each[:3]) for each in self.descriptors]

    @property
    def suits_threads(self) -> bool:
        """Whether cipher threads can run commands like this one."""
        return self.means.slots.are_seen and self.pipeline.suits_threads

    @property
    def has_custom_step(self) -> bool:
        """Whether the command or its session names one. A frame may name one too."""
        return bool(self.command.step) or any(is_custom(name) for name, _ in self.ways)

    def items(self) -> Iterator[WorkItem]:
        """List the items. One whose status is not OK is only concluded."""
        raise NotImplementedError

    def compute(self, item: WorkItem, source: Bytes, out: Bytes) -> None:
        """Write an item's output, and set its status, length and checksum."""
        raise NotImplementedError

    def conclude(self, item: WorkItem, out: Bytes) -> None:  # noqa: ARG002 - a STORE keeps it
        """Write an item's result into the response."""
        result = self.command.results[item.position]
        result["status"], result["length"] = int(item.status), item.length
        result["checksum"] = item.checksum

    def _steps_in(self, packed: bytes) -> list[Step]:
        """Return the command's steps, or none unless the agent offers them all."""
        try:
            steps = unpack_steps(packed)
        except ConfigError:
            return []
        offered = self.means.accelerators.bytes_per_s
        are_offered = all((each.algorithm, each.undo) in offered for each in steps)
        return [*map(self.pipeline.defined, steps)] if are_offered else []


class JobWork(Work):
    """OFFLOAD: run the capsule's steps over each pair of source and target."""

    def __init__(self, command: OffloadedCommand, pipeline: Pipeline, means: Means) -> None:
        super().__init__(command, pipeline, means)
        self._steps = self._steps_in(self._keys.tobytes())
        self.ways = [(step.algorithm, step.undo) for step in self._steps]

    @property
    def suits_threads(self) -> bool:
        """Whether the steps are offered, lossless and built in."""
        return bool(self._steps) and all(
            step.kind not in (QUANTISE, CUSTOM) for step in self._steps
        )

    def items(self) -> Iterator[WorkItem]:
        """List the pairs, without those that cipher threads have done or that pad the capsule."""
        offered, statuses = self.means.accelerators, self.command.results["status"].tolist()
        for position in range(1, len(self._ranges), 2):
            source, target = self._ranges[position - 1 : position + 1]
            item = WorkItem(position, source, target, min(target.length, offered.max_buffer_bytes))
            if statuses[position - 1] or statuses[position]:
                item.status = KeyStatus.BAD_REGION
            elif not self._steps or source.length > offered.max_buffer_bytes:
                item.status = KeyStatus.UNSUPPORTED
            if (any(source) or any(target)) and self.slots[position] != DONE_PAIR:
                yield item

    def compute(self, item: WorkItem, source: Bytes, out: Bytes) -> None:
        """Run the steps."""
        limit_bytes = self.means.accelerators.max_buffer_bytes
        try:
            item.length = run_steps(self._steps, source, out, item.position // 2, limit_bytes)
        except AuthenticationError:
            item.status = KeyStatus.BAD_TAG
        except OutputTooSmallError:
            # Between steps, or below the target's length, the limit may have been the agent's.
            is_ours = len(self._steps) > 1 or item.room < item.target.length
            item.status = KeyStatus.UNSUPPORTED if is_ours else KeyStatus.BAD_LENGTH
        except CodecError:
            item.status = KeyStatus.BAD_DATA
        except ConfigError:
            item.status = KeyStatus.UNSUPPORTED

    def conclude(self, item: WorkItem, out: Bytes) -> None:
        """Count the buffer too."""
        counts = self.means.counts
        counts["failed_buffers" if item.status else "buffers"] += 1
        counts["bad_tags"] += item.status is KeyStatus.BAD_TAG
        super().conclude(item, out)


class StoreWork(Work):
    """STORE: encode each block, and put the frame into its reserved slot."""

    def items(self) -> Iterator[WorkItem]:
        """List the blocks that have a slot."""
        self.ways = [(name, False) for name in self.pipeline.algorithms]
        self._sums = self.command.descriptors["checksum"].tolist()
        self._tokens = self.command.descriptors["reserved"].tolist()
        for position, source in enumerate(self._ranges):
            if (slot := self.slots[position]) >= 0:
                item = WorkItem(position, source, HostRange(), self.means.slots.length(slot))
                if source.length > self.means.max_block_bytes:
                    item.status, item.length = KeyStatus.BAD_LENGTH, self.means.max_block_bytes
                yield item

    def compute(self, item: WorkItem, source: Bytes, out: Bytes) -> None:
        """Compare the host's checksum, if it sent one, and encode."""
        compares = self.command.flags & CommandFlags.CHECKSUM
        if compares and crc32_of(source.data) != self._sums[item.position]:
            item.status = KeyStatus.CHECKSUM_MISMATCH
            return
        try:
            key, token = self._keys[item.position].tobytes(), self._tokens[item.position]
            item.length = self.pipeline.encode(
                key, source, out, BlockPast(token - 1 if token else None)
            )
            item.checksum = crc32_of(out[: item.length].data)
            self.pipeline.equip_threads()
        except OutputTooSmallError:  # only the store's limit makes a slot too short
            item.status, item.length = KeyStatus.BAD_LENGTH, item.room
        except CodecError:
            item.status = KeyStatus.BAD_DATA

    def conclude(self, item: WorkItem, out: Bytes) -> None:
        """Fill the slot. PUBLISH frees the slots of the items that are not OK."""
        means = self.means
        if not item.status and not means.slots.write(self.slots[item.position], out[: item.length]):
            item.status = KeyStatus.ABORTED
        if not item.status:
            means.counts["encoded_blocks"] += 1
            means.counts["plain_bytes"] += item.source.length
            means.counts["encoded_bytes"] += item.length
        super().conclude(item, out)


class RetrieveWork(Work):
    """RETRIEVE with at least one frame: decode the frames, and copy the raw blocks."""

    def __init__(self, command: OffloadedCommand, pipeline: Pipeline, means: Means) -> None:
        super().__init__(command, pipeline, means)
        self.ways = [(name, True) for name in reversed(pipeline.algorithms)]
        self._frames: dict[int, int] = {}
        """The plain length of each frame, by its position."""
        self._without_tables: set[int] = set()
        self._foreign: set[int] = set()
        self._sums = command.results["checksum"].tolist()
        self._places = means.slots.places([slot for slot in self.slots if slot >= 0])

    def items(self) -> Iterator[WorkItem]:
        """List the pinned blocks."""
        for position, slot in enumerate(self.slots):
            if slot >= 0:
                item = WorkItem(position, HostRange(), self._ranges[position], 0)
                try:
                    self._measure(item)
                except CodecError:
                    item.status = KeyStatus.NOT_FOUND
                except StorageError:
                    item.status = KeyStatus.ABORTED
                yield item

    def _read(self, position: int, most_bytes: int = MAX_BLOCK_BYTES) -> Bytes:
        return self.means.slots.view(self._places[self.slots[position]], most_bytes)

    def _has_mark(self, position: int, head: Bytes) -> bool:
        return head[:MARK_BYTES].tobytes() == mark_of(self._keys[position].tobytes())

    def _measure(self, item: WorkItem) -> None:
        item.room = self._places[self.slots[item.position]][1]
        if self._has_mark(item.position, head := self._read(item.position, _HEADER_BYTES)):
            item.room = self._frames[item.position] = plain_length(head)
        part, wanted = self.command.part_offset, item.target.length
        item.start, item.length = (0, item.room) if part == WHOLE else (part, wanted)
        if item.room > self.means.max_block_bytes:
            item.status = KeyStatus.ABORTED
        elif not 0 < item.length <= min(wanted, item.room - item.start):
            item.status, item.length = KeyStatus.BAD_LENGTH, item.room

    def compute(self, item: WorkItem, source: Bytes, out: Bytes) -> None:
        """Decode. The decoded block gets a new checksum, so the frame is checked first."""
        source = self._read(item.position)
        if item.position not in self._frames:
            out[:], item.checksum = source, self._sums[item.position]
        elif self._decode(item, source, out):
            item.checksum = crc32_of(out.data)

    def _decode(self, item: WorkItem, source: Bytes, out: Bytes) -> bool:
        """Decode a frame, or give its item another status and return False."""
        try:
            if not is_self_checking(source) and crc32_of(source.data) != self._sums[item.position]:
                raise damaged("it has changed since it was stored")
            self.pipeline.decode(self._keys[item.position].tobytes(), source, out)
        except (MissingStepError, OtherTenantsKeyError):
            item.status, item.length = KeyStatus.UNSUPPORTED, 0
        except CodecError:
            item.status, item.length = KeyStatus.NOT_FOUND, 0
        except MissingTablesError:  # the block stays, since they may come back
            self._without_tables.add(item.position)
            item.status, item.length = KeyStatus.NOT_FOUND, 0
        except ForeignKeyError:
            self._foreign.add(item.position)
            item.status, item.length = KeyStatus.NOT_FOUND, 0
        return not item.status

    def conclude(self, item: WorkItem, out: Bytes) -> None:
        """Note a block that cannot be decoded. Once it is deleted, a host can store it again."""
        if item.position in self._foreign:
            self.means.slots.drop(self.slots[item.position], self._keys[[item.position]])
        elif item.status is KeyStatus.NOT_FOUND and item.position not in self._without_tables:
            self.unreadable.append(item.position)
            self.means.counts["unreadable_blocks"] += 1
        elif not item.status and item.position in self._frames:
            self.means.counts["decoded_blocks"] += 1
        super().conclude(item, out)
