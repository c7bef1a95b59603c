"""A RETRIEVE with a custom step: decode each block, and return the step's output for it.

Outputs are short, and Python's work for an item would outweigh a step's. So an item is a **run**:
neighbouring blocks whose targets are the rows of one array, and take one WRITE.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np

from dpu_agent.data.cipher.frame_mark import MARK_BYTES
from dpu_agent.data.cipher.offloaded import OffloadedCommand
from dpu_agent.offload.custom_steps import TenantStep
from dpu_agent.offload.frames import plain_length
from dpu_agent.offload.pipelines import Pipeline
from dpu_agent.offload.work import Bytes, HostRange, Means, RetrieveWork, WorkItem
from kvlane.capsule import KeyStatus
from kvlane.codecs.run import run_steps
from kvlane.codecs.steps import CUSTOM
from kvlane.errors import CodecError, KvlaneError, OutputTooSmallError, StepError

RUN_BYTES = 64 << 20
"""The stored bytes after which a run ends, so that threads and tenants take turns."""
_MOST_ROOM_BYTES = 1 << 20
_NO_RANGE, _OK = HostRange(), int(KeyStatus.OK)


@dataclass(slots=True)
class _Run(WorkItem):
    count: int = 1
    decoded: int = 0
    results: list[tuple[int, int, int]] = field(default_factory=list)
    """The status, length and checksum of each block."""
    undecoded: list[WorkItem] = field(default_factory=list)


class ApplyWork(RetrieveWork):
    """A failure of a whole run, such as a step that hangs, is that of all its blocks."""

    def __init__(self, command: OffloadedCommand, pipeline: Pipeline, means: Means) -> None:
        super().__init__(command, pipeline, means)
        steps = self._steps_in(command.step)
        self._steps = steps if [step.kind for step in steps] == [CUSTOM] else []

    @property
    def suits_threads(self) -> bool:
        """They run no custom step."""
        return False

    def items(self) -> Iterator[WorkItem]:
        """List the runs of the pinned blocks."""
        runs, following = list[_Run](), None
        status = KeyStatus.OK if self._steps else KeyStatus.UNSUPPORTED
        for position, slot in enumerate(self.slots):
            if slot < 0:
                continue
            addr, rkey, length = self.descriptors[position][:3]
            if following == (position, addr, rkey, length):
                (run := runs[-1]).count += 1
                run.room += length
            else:
                room = min(length, self.means.accelerators.max_buffer_bytes)
                target = HostRange(addr, rkey, length)
                runs.append(run := _Run(position, _NO_RANGE, target, room, status))
            run.stored_bytes += self._places[slot][1]
            goes_on = run.stored_bytes < RUN_BYTES and run.room + length <= _MOST_ROOM_BYTES
            following = (position + 1, addr + length, rkey, length) if goes_on else None
        return iter(runs)

    def compute(self, item: WorkItem, source: Bytes, out: Bytes) -> None:  # noqa: ARG002
        """The rows before the last output travel whole, so none may keep the workspace's bytes."""
        assert isinstance(item, _Run)
        rows = out.reshape(item.count, len(out) // item.count)
        rows[:-1] = 0
        positions = range(item.position, item.position + item.count)
        swept = self._swept(positions, rows.shape[1])
        for number, (position, row) in enumerate(zip(positions, rows, strict=True)):
            if self.is_cancelled:
                return
            if (output := swept.get(position)) is None:
                status, length = self._apply(item, position, row)
            else:
                status, row[: len(output)], length = _OK, output, len(output)
            item.results.append((status, length, zlib.crc32(row[:length])))
            item.length = number * len(row) + length

    def _swept(self, positions: range, most_bytes: int) -> dict[int, Bytes | None]:
        """Return the outputs of the raw blocks, if the step is compiled."""
        (step,), slots = self._steps, self.means.slots
        if step.undo or len(positions) == 1 or not slots.are_seen:
            return {}
        raw = {
            at: self._places[self.slots[at]]
            for at in positions
            if not self._has_mark(at, self._read(at, MARK_BYTES))
        }
        own = step.definition
        assert isinstance(own, TenantStep)
        given = slots.memory, [*raw.values()], step.arguments, most_bytes
        return dict(zip(raw, own.guarded.sweep_for(own.tenant, *given), strict=True)) if raw else {}

    def _apply(self, run: _Run, position: int, out: Bytes) -> tuple[int, int]:
        """Return a block's status, and its output's length. A raw block is read in its slot."""
        try:
            block = self._read(position)
            if self._has_mark(position, block):
                if (nbytes := plain_length(block)) > self.means.max_block_bytes:
                    return KeyStatus.ABORTED, 0
                frame, block = block, np.empty(nbytes, np.uint8)
                if not self._decode(item := _item_at(position), frame, block):
                    run.undecoded.append(item)
                    return item.status, 0
                run.decoded += 1
            return _OK, run_steps(self._steps, block, out)
        except StepError:
            return KeyStatus.STEP_FAILED, 0
        except OutputTooSmallError:
            return KeyStatus.BAD_LENGTH, 0
        except CodecError:
            run.undecoded.append(_item_at(position, KeyStatus.NOT_FOUND))
            return KeyStatus.NOT_FOUND, 0
        except KvlaneError:  # a condition tells of a missing key or a failed device
            return KeyStatus.ABORTED, 0

    def conclude(self, item: WorkItem, out: Bytes) -> None:
        """Write the results of a run's blocks."""
        assert isinstance(item, _Run)
        results = self.command.results[item.position :][: item.count]
        each = [(item.status, 0, 0)] * item.count if item.status else item.results
        results["status"], results["length"], results["checksum"] = zip(*each, strict=True)
        if not item.status:
            for block in item.undecoded:
                super().conclude(block, out)
            self.means.counts["decoded_blocks"] += item.decoded


def _item_at(position: int, status: KeyStatus = KeyStatus.OK) -> WorkItem:
    return WorkItem(position, _NO_RANGE, _NO_RANGE, 0, status)
