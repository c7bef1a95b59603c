"""Repeats the clears that came after a restored backup, or while this node was away.

Until it serves, it removes only its own blocks. Later, other nodes and engines may have copies, so
the clear is **owed** to the whole cluster.

A member learns most clears from other nodes, maybe after a restart, so a file keeps the state.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any, NamedTuple

from dpu_agent.base.key_set import KeySet
from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.core.feature import AgentParts
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.ssd.nvme import readable_directories
from dpu_agent.upkeep.clearing.finding import blocks_in
from dpu_agent.upkeep.clearing.removal import Removal
from dpu_agent.upkeep.clearing.scope import (
    Miss,
    Scope,
    Taken,
    is_miss,
    joined,
    misses_in,
    parse_removal,
)
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import StorageFormatError
from kvlane.limits import MAX_CLEARED_NAMES

_FORMAT = FileFormat("missed-clears.json", version=2, first_with_checksum=1)
_TOO_OLD = "the backup is older than the record of clears, so only its held blocks are restored"
_log = logging.getLogger(__name__)


class Gap(NamedTuple):
    """The time whose clears the restored blocks have missed, and the progress of all repeats."""

    backup_ms: int = 0
    """0 without a restore."""
    serving_ms: int = 0
    """0 until the agent first serves. Later clears reach it, or tell that it is away."""
    repeated: tuple[str, ...] = ()
    owed: tuple[str, ...] = ()
    """The removals that some node has yet to run."""
    log_id: str = ""
    """The log of the backup, in hexadecimal."""
    record_start_ms: int = 0
    """The start of the record at the last repeat, or 0 once it has filled up."""
    flaw: str = ""
    """The cause for which the restore is incomplete."""

    def has(self, time_ms: int) -> bool:
        """Return whether the restored blocks have missed a clear that ended at this time."""
        return 0 < self.backup_ms <= time_ms <= (self.serving_ms or time_ms)


class MissedClears:
    """Lives on the agent's loop."""

    def __init__(self, parts: AgentParts) -> None:
        self._parts, self._turn = parts, asyncio.Lock()
        folders = readable_directories(parts.config().nvme).split(":")
        self._file = MirroredFile(_FORMAT, folders, _parse)
        parts.agent.mirrored.each.append(self._file)
        self.gap, self.once_persistent = Gap(), KeySet()
        self.run_here: set[str] = set()
        """The removals that this node has run since it came to owe them."""
        self._remove_restored: Callable[[], Awaitable[None]]
        try:
            self.gap = max(self._file.read(), default=self.gap, key=_progress_of)
        except StorageFormatError as error:
            _log.warning("%s; repeat the clears that came after the restored backup", error)
        if self.gap != Gap():
            self._file.write(self.gap._asdict())

    def remove_restored_by(self, remove: Callable[[], Awaitable[None]]) -> None:
        """Take a later feature's function that removes the restored backup's blocks."""
        self._remove_restored = remove

    @property
    def are_awaited(self) -> bool:
        """Whether the agent has restored a backup, and has not served since."""
        return bool(self.gap.backup_ms) and not self.gap.serving_ms

    async def note_restore(self, backup_ms: int, log_id: bytes, once_persistent: KeySet) -> None:
        """Precedes a restore, which without files adds its persistent blocks to the set."""
        self.once_persistent = once_persistent
        start_ms = self._parts.agent.generations.record.start_ms
        await self._save(Gap(backup_ms, log_id=log_id.hex(), record_start_ms=start_ms))

    async def note_flaw(self, flaw: str) -> None:
        """Keep the cause for which the restore is incomplete, or end it with ""."""
        async with self._turn:
            if flaw != self.gap.flaw:
                await self._save(self.gap._replace(flaw=flaw))

    async def repeat(self, *, will_serve: bool = False) -> None:
        """Repeat or owe the record's clears after the backup, or raise a ``KvlaneError``."""
        async with self._turn:
            while self.gap.backup_ms:
                await self._check_record()
                if not (missed := self._after_backup()):
                    break
                if self.are_awaited:
                    for taken in joined(map(parse_removal, missed)):
                        await self._run(taken)
                    await self._note(missed, ())
                else:
                    owed = (parse_removal(text).as_of(end_ms) for text, end_ms in missed.items())
                    await self._note(missed, [text for each in owed for text in each.texts()])
            if will_serve and self.are_awaited:
                await self._save(self.gap._replace(serving_ms=self._parts.environment.wall_ms()))

    async def repeat_for(self, identity: int, *, is_serving: bool) -> None:
        """Like ``repeat``, for the clears that name this node as away."""
        async with self._turn:
            repeated = {*self.gap.repeated}
            if not (due := [e for e in self._misses_of(identity) if e.name not in repeated]):
                return
            run = []
            for taken in () if is_serving else joined(each.taken for each in due):
                await self._run(taken)
                run += taken.texts()
            # A backup that this node has made since the clear has the blocks.
            ends_ms = dict.fromkeys(run, self._parts.environment.wall_ms())
            await asyncio.to_thread(self._parts.agent.generations.add, ends_ms)
            owed = [text for e in due if is_serving or e.is_of_earlier for text in e.taken.texts()]
            await self._note([each.name for each in due], owed)
            self.run_here.update(run)

    def repeated_ms(self, identity: int) -> int:
        """Return the stamp up to which this node has run the clears that it has missed."""
        repeated, due, until_ms = {*self.gap.repeated}, {*self.gap.owed} - self.run_here, 0
        for miss in self._misses_of(identity):
            if miss.name not in repeated or due.intersection(miss.taken.texts()):
                return miss.stamp_ms - 1
            until_ms = miss.stamp_ms
        return until_ms

    def _misses_of(self, identity: int) -> list[Miss]:
        return misses_in(self._parts.agent.generations.record.removals).get(identity, [])

    async def settle(self, taken: Taken) -> None:
        """Note that all nodes have run an owed removal."""
        async with self._turn:
            run = {*taken.texts()}
            await self._save(
                self.gap._replace(owed=tuple(e for e in self.gap.owed if e not in run))
            )

    def _after_backup(self) -> dict[str, int]:
        gap, removals = self.gap, self._parts.agent.generations.record.removals
        left = (e for e in removals.keys() - gap.repeated if gap.has(removals[e]))
        return {e: removals[e] for e in sorted(left) if not is_miss(e)}

    async def _check_record(self) -> None:
        """Remove the restored blocks if the record has lost clears that this node never saw.

        Such a clear may have taken anything, and the backup keeps the blocks. A record that fills
        up while this node follows it brings no clear of the gap, and no earlier start.
        """
        gap, record = self.gap, self._parts.agent.generations.record
        if not gap.record_start_ms:
            return
        if not record.may_lack_removals_since(gap.backup_ms):
            checked = gap._replace(record_start_ms=record.start_ms)
        elif not (missed := self._after_backup()) and record.start_ms >= gap.record_start_ms:
            checked = gap._replace(record_start_ms=0)
        elif self.are_awaited:
            await self.keep_only_held()
            repeated = (*gap.repeated, *missed)
            checked = gap._replace(record_start_ms=0, flaw=_TOO_OLD, repeated=repeated)
        else:  # by now the node may have the only copies of blocks that the backup lacks
            await self._remove_restored()
            await self._note((), Taken(Scope("")).texts())
            checked = self.gap._replace(record_start_ms=0, flaw=_TOO_OLD)
        if checked != gap:
            await self._save(checked)

    async def keep_only_held(self) -> None:
        """Remove what an unknown clear may have taken. The agent must not have served yet."""
        await self._run(Taken(Scope(""), all_persistent=True))

    async def _run(self, taken: Taken) -> None:
        work = partial(self._remove, taken)
        await asyncio.shield(self._parts.tasks.start("missed clear", name_of(taken), work, 0).ended)

    async def _note(self, names: Collection[str], owed: Collection[str]) -> None:
        """The record is bounded, so an older name does not come again."""
        self.run_here.difference_update(owed)
        repeated = (*self.gap.repeated, *names)[-2 * MAX_CLEARED_NAMES :]
        await self._save(self.gap._replace(repeated=repeated, owed=(*self.gap.owed, *owed)))

    async def _save(self, gap: Gap) -> None:
        await asyncio.to_thread(self._file.write, gap._asdict())
        self.gap = gap

    def removal(self, taken: Taken) -> Removal:
        """Return the walk that repeats a clear."""
        return Removal(
            self._parts,
            blocks_in(self._parts, taken.scope),
            erases=False,
            takes_persistent=taken.all_persistent,
            persistent_before_ms=taken.persistent_before_ms or 0,
            once_persistent=self.once_persistent,
        )

    def _remove(self, taken: Taken, advance: Advance) -> TaskOutcome:
        outcome = self.removal(taken).run(advance)
        self._parts.on_loop(self._parts.agent.replicas.withdraw_losses())
        return outcome


def name_of(taken: Taken) -> str:
    """Return the words for a repeat in the log."""
    first, *more = sorted(taken.scope.fenced_names)
    return f"repeated clear of {first or 'all tenants'}" + f" and {len(more)} more" * bool(more)


def _progress_of(gap: Gap) -> tuple[int, ...]:
    return gap.backup_ms, gap.serving_ms, len(gap.repeated), -len(gap.owed)


def _parse(saved: dict[str, Any]) -> Gap:
    repeated, owed = tuple(map(str, saved["repeated"])), tuple(map(str, saved.get("owed", ())))
    times_ms = int(saved["backup_ms"]), int(saved["serving_ms"])
    log_id, start_ms = str(saved.get("log_id", "")), int(saved.get("record_start_ms", 0))
    return Gap(*times_ms, repeated, owed, log_id, start_ms, str(saved.get("flaw", "")))
