"""The room queue as Python uses it. ``_room_queue_kernels`` has its rules and invariants."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import GATE_WORDS
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.tiering import _room_queue_kernels as kernels
from dpu_agent.data.tiering import room_state
from dpu_agent.data.tiering.room_state import (
    ALL_CONNECTIONS,
    LOOK_AGAIN_NS,
    ROOM_CLIENT,
    ROOM_QUEUE,
    TICKET,
    Ticket,
)
from kvlane.kernels.native.records import Address

_STALL_CHECK_NS = 100_000_000
"""Lanes rely on the end of a write to wake the tier thread, but a stalled write has none."""


class Need(NamedTuple):
    """The room that a waiter lacks; see ``Ticket``."""

    first_bytes: int
    all_bytes: int
    is_promotion: bool = False


TakeTurn = Callable[[int, bool], Need | None]
"""Gets the time and whether the turn is the last one. Returns None to end the wait."""


@dataclass(frozen=True, slots=True)
class _Waiter:
    ticket: NDArray[np.void]
    need: Need
    take_turn: TakeTurn
    is_cancelled: Callable[[], bool]


class RoomClient:
    """One thread's handle on the queue."""

    def __init__(self, queue: NDArray[np.void], *, is_lane: bool) -> None:
        self._record = np.zeros(1, ROOM_CLIENT)
        self._record["queue"] = queue.ctypes.data
        self._record["is_lane"] = is_lane
        self.address: Address[room_state.RoomClient] = Address(self._record.ctypes.data)

    def withdraw(self, connection: int = ALL_CONNECTIONS) -> None:
        """Take a lane's tickets out, before their memory is freed."""
        if self._record["tickets"][0]:
            kernels.withdraw_all(self.address, connection)


class RoomQueue:
    """The waiters for one store's room. Only ``new_lane`` may be called outside the tier thread."""

    def __init__(self, store: BlockStore) -> None:
        self._store = store
        self._gate = np.zeros(GATE_WORDS, np.int64)
        self._records = np.zeros(1, ROOM_QUEUE)
        self._shared = self._records[0]
        self._shared["ledger"] = store.arrays.ledger.ctypes.data
        self._shared["waiting"] = store.waiting_address
        self._shared["gate"] = self._gate.ctypes.data
        self._shared["wake_fd"] = -1
        self._client = RoomClient(self._records, is_lane=False)
        self._waiters: dict[Address[Ticket], _Waiter] = {}
        """The tier thread's own waiters, by the address of their ticket."""

    def new_lane(self) -> RoomClient:
        """Return a lane's handle."""
        return RoomClient(self._records, is_lane=True)

    def wake_by(self, event_fd: int) -> None:
        """Set the eventfd by which lanes wake the tier thread; -1 for none."""
        self._shared["wake_fd"] = event_fd

    def wake_below(self, free_bytes: int, *, is_demoting: bool) -> None:
        """Ask for one wake-up when less room is free; without a demotion, also for a new ticket."""
        self._shared["short_below_bytes"] = free_bytes
        self._shared["will_wake"] = is_demoting

    def count(self, name: str) -> int:
        """Return one of the counts of ``ROOM_QUEUE``."""
        return int(self._shared[name])

    def wait(
        self,
        need: Need,
        take_turn: TakeTurn,
        now: int,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        """Queue a waiter that holds no room. Once cancelled, it gets its last turn at once."""
        ticket = np.zeros(1, TICKET)
        ticket["since"] = now
        self._join(_Waiter(ticket, need, take_turn, is_cancelled), now)

    def _join(self, waiter: _Waiter, now: int) -> None:
        waiter.ticket[list(Need._fields)] = tuple(waiter.need)
        address: Address[Ticket] = Address(waiter.ticket.ctypes.data)
        self._waiters[address] = waiter
        kernels.join(self._client.address, address, now)

    def late_bytes(self, now: int) -> int:
        """Return the room of the waiters for which blocks may be dropped by now."""
        return kernels.late_bytes(self._client.address, now)

    def step(self, now: int) -> bool:
        """Give the tier thread's waiters their turns; return whether any wait has ended."""
        for address, waiter in list(self._waiters.items()):
            if waiter.is_cancelled():
                self._give_turn(address, now)
        has_ended = False
        while self._waiters and self._give_turns(now):
            has_ended = True
        assert not self.count("tickets") or kernels.is_sound(self._client.address)
        return has_ended

    def _give_turns(self, now: int) -> bool:
        has_ended = is_blocked = False
        address = kernels.poll(self._client.address, now)
        while address:
            waiter = self._waiters[address]
            if not (is_blocked and waiter.need.first_bytes):
                need = self._give_turn(address, now)
                has_ended |= need is None
                is_blocked |= need is not None and need.first_bytes > 0
            address = Address(waiter.ticket["next_turn"][0])
        return has_ended

    def _give_turn(self, address: Address[Ticket], now: int) -> Need | None:
        waiter = self._waiters[address]
        is_last = waiter.is_cancelled() or kernels.is_overdue(address, now)
        need = waiter.take_turn(now, is_last)
        assert need is None or not is_last, "a waiter has outlived its last turn"
        if need != waiter.need:
            kernels.withdraw(address)
            del self._waiters[address]
            if need is not None:
                self._join(replace(waiter, need=need), now)
        if need is not None:
            waiter.ticket["lacks_hole"] = 0 < need.first_bytes <= self._store.free_bytes
        return need

    def next_step_in_ns(self, *, lower_works: bool) -> int | None:
        """Return the delay until the tier thread must look at the queue, or None."""
        if self._waiters or (self.count("tickets") and not lower_works):
            return LOOK_AGAIN_NS
        return _STALL_CHECK_NS if self.count("tickets") or self.count("will_wake") else None
