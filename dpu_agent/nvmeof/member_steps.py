"""The steps of a Key Value command that a lane leaves to the cluster's member."""

from __future__ import annotations

import ctypes
from typing import Any

from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.nvmeof.data._value_kernels import FIRST, Step
from dpu_agent.nvmeof.data.records import ENTRY_AT, KEYS_AT
from dpu_agent.nvmeof.values.keys import PLACES
from dpu_agent.nvmeof.values.shared import SharedValues, ValueKey, ValueStore
from dpu_agent.nvmeof.wire import (
    COMMAND,
    ONLY_IF_ABSENT,
    ONLY_IF_PRESENT,
    Kv,
    NvmeCommand,
    Status,
)
from kvlane.errors import CapacityError, KvlaneError
from kvlane.limits import KEY_BYTES

_CONDITIONS = {ONLY_IF_PRESENT: True, ONLY_IF_ABSENT: False}
"""Whether the key must have a value."""


def command_of(row: Any) -> NvmeCommand:
    """Return the submission queue entry of a lane's row."""
    return NvmeCommand._make(COMMAND.unpack(ctypes.string_at(row.address + ENTRY_AT, COMMAND.size)))


class MemberSteps:
    """One for each namespace. It lives on the agent's loop."""

    def __init__(self, shared: SharedValues, namespace: str, *, is_persistent: bool) -> None:
        self._shared, self._facts = shared, (namespace, is_persistent)
        self.order_address = shared.order_address
        self._stores: dict[int, ValueStore] = {}
        """The Stores between BEGIN and END, by the address of their row."""

    async def take(self, row: Any) -> None:
        """Take a row's step, and put the answer into the row."""
        row.capsule_status = 1
        try:
            place = await self._step(row, Step(row.step))
        except KvlaneError:
            return  # the member has logged the cause
        row.capsule_status, row.reply = 0, 0 if place is None else FIRST << place

    async def _step(self, row: Any, step: Step) -> int | None:
        """Return the place of the old or the new value, if the step finds one."""
        command, shared = command_of(row), self._shared
        places = ctypes.string_at(row.address + KEYS_AT + KEY_BYTES, len(PLACES) * KEY_BYTES)
        key = ValueKey(*self._facts, rows_of(places).copy())
        if step is Step.BEGIN:
            return await self._begin(row, key, command)
        if step is Step.END:
            row.is_storing = 0
            try:
                await self._stores.pop(row.address).end(is_stored=row.status == 0)
            except CapacityError:
                row.status = Status.CAPACITY_EXCEEDED
            return None
        if step is Step.REFUSE:
            raise shared.refusal("a node or a disk has not confirmed its deletion")
        taken = [place for place in PLACES if row.old & FIRST << place]
        if step is Step.VERIFY and shared.is_settled(key, taken):
            return taken[0] if taken else None
        return await shared.locate(key, fetches=command.opcode == Kv.RETRIEVE)

    async def _begin(self, row: Any, key: ValueKey, command: NvmeCommand) -> int | None:
        """Begin a Store, unless its condition fails (KV 3.2.5)."""
        must_exist = _CONDITIONS.get(command.dword11 & (ONLY_IF_PRESENT | ONLY_IF_ABSENT))
        store = await self._shared.begin_store(key, must_exist, is_empty=row.payload_bytes == 0)
        if store is None:
            return None
        self._stores[row.address], row.is_storing = store, 1
        return store.place
