"""The clock of holds and idle times, for which a jump of the wall clock is no time.

Records have wall times, because they outlast a restart. So after a jump this clock keeps its pace
until the records have moved by the same step, and only then follows the wall clock again.

A start cannot tell a long stop from a wrong clock. It takes both for a jump, which ends no hold.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from dpu_agent.base.conditions import JUMP_NS
from dpu_agent.base.environment import Environment
from dpu_agent.conversations.leases import leases_of, set_leases
from dpu_agent.conversations.ledger import Ledger
from dpu_agent.conversations.members import Members
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import KvlaneError
from kvlane.limits import MAX_HOLD_S

_NS_PER_MS = 1_000_000
_JUMP_MS = JUMP_NS // _NS_PER_MS
_RECORDS_AT_ONCE = 256
_LONGEST_COUNTED_STOP_MS = 60_000


class _Jump(NamedTuple):
    """The present time by the former clock, and the signed step to the new one."""

    former_ms: int
    step_ms: int

    def move(self, record: ConversationRecord) -> ConversationRecord:
        """Give a record's last use and its leases the age that they had before the jump.

        A time that fits only the new clock stays, since an earlier run or another node has written
        it. The time of creation identifies the conversation, and stays too.
        """
        facts = record.facts
        if self.step_ms < 0 and facts.used_ms <= self.former_ms + self.step_ms:
            return record
        if facts.used_ms <= self.former_ms:
            facts.used_ms = max(facts.used_ms + self.step_ms, 0)
        for name, lease in leases_of(record).items():
            if lease.end_ms <= self.former_ms + 1000 * MAX_HOLD_S:
                facts.leases[name] = max(lease.end_ms + self.step_ms, 1)
        if not record.copy_of:  # a copy's moved lease must not pass for a renewal
            set_leases(record, leases_of(record))
        return record


class ConversationClock:
    """Any thread may call ``now_ms``."""

    def __init__(
        self, environment: Environment, ledger: Ledger, run: Callable[..., Awaitable[Any]]
    ) -> None:
        """``run`` calls a function in the ledger's thread."""
        self._now_ns = environment.now_ns
        self._wall_ms = environment.wall_ms
        self._ledger = ledger
        self._run = run
        self._lead_ms = self._wall_ms() - self._monotonic_ms()
        """The lead over the monotonic clock of the wall clock that the records have."""
        with suppress(KvlaneError):  # after a failed write, ``follow`` makes the jump
            self._skip_stop()

    def _skip_stop(self) -> None:
        last_ms = self._ledger.catalogue.last_time_ms()
        if last_ms and abs(step_ms := self._wall_ms() - last_ms) > _LONGEST_COUNTED_STOP_MS:
            self._lead_ms -= step_ms
            self._make_jump(step_ms, busy=())

    def join(self, wall_ms: Callable[[], int]) -> None:
        """Follow a cluster's wall clock from now on."""
        self._wall_ms = wall_ms

    def _monotonic_ms(self) -> int:
        return self._now_ns() // _NS_PER_MS

    def _steady_ms(self) -> int:
        return self._monotonic_ms() + self._lead_ms

    def now_ms(self) -> int:
        """Return the time since 1970, without a jump that the records have not made yet."""
        wall_ms, steady_ms = self._wall_ms(), self._steady_ms()
        return wall_ms if abs(wall_ms - steady_ms) < _JUMP_MS else steady_ms

    async def follow(self, members: Members) -> None:
        """Catch up with the wall clock. No collection may run meanwhile."""
        step_ms = self._wall_ms() - self._steady_ms()
        if abs(step_ms) < _JUMP_MS:
            self._lead_ms += step_ms
            return
        busy = dict.fromkeys(members.turns)  # their calls may save records that are loaded by now
        jump = await self._run(self._make_jump, step_ms, busy)
        for conversation in busy:
            async with members.turn(conversation):
                await self._run(self._move_one, jump, conversation)

    def _make_jump(self, step_ms: int, busy: Container[bytes]) -> _Jump:
        if self._ledger.catalogue.records("1 LIMIT 1"):  # else a transaction would make the file
            idle = (each for each in self._all_records() if each.facts.id not in busy)
            self._ledger.save_times(map(self._jump_by(step_ms).move, idle))
        jump = self._jump_by(step_ms)
        self._lead_ms += step_ms
        self._ledger.catalogue.note_time(self._steady_ms())
        return jump

    def _jump_by(self, step_ms: int) -> _Jump:
        return _Jump(self._steady_ms() + _JUMP_MS // 2, step_ms)  # with room for a slewed clock

    def _all_records(self) -> Iterator[ConversationRecord]:
        where, after = f"id > ? ORDER BY id LIMIT {_RECORDS_AT_ONCE}", b""
        while page := self._ledger.catalogue.records(where, after):
            yield from page
            after = page[-1].facts.id

    def _move_one(self, jump: _Jump, conversation: bytes) -> None:
        if (record := self._ledger.catalogue.load(conversation)) is not None:
            self._ledger.save_times([jump.move(record)])
