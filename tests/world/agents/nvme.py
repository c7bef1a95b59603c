"""The real steps of a member's Key Value commands, on a simulated lane."""

from __future__ import annotations

import asyncio
import ctypes
from collections import defaultdict
from typing import Any

import numpy as np

from dpu_agent.cluster.protocol.stamps import ABSENT
from dpu_agent.config.nvmeof import NvmeNamespaceConfig
from dpu_agent.core.feature import AgentParts
from dpu_agent.nvmeof.data import _member_kernels as kernels
from dpu_agent.nvmeof.data import records
from dpu_agent.nvmeof.data._value_kernels import (
    FIRST_MEMBER_STEP,
    OPCODES,
    Step,
    derive_keys,
)
from dpu_agent.nvmeof.data.libraries import aes_address
from dpu_agent.nvmeof.data.records import OwnedRecord
from dpu_agent.nvmeof.namespace_values import Values
from dpu_agent.nvmeof.values.feature import NvmeValues
from dpu_agent.nvmeof.wire import COMMAND, Kv, NvmeCommand, NvmeStatusError, Status
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import KeyStatus, Opcode
from kvlane.kernels.native.records import Address
from kvlane.limits import KEY_BYTES
from kvlane_tools.nvme_host.host import kv_command
from tests.world.agents.lanes import BLOCK_BYTES, Session, SimulatedLane

NAMESPACE = "kv"
_KEY_COUNT = 5


class _Command:
    """A lane's row. ``value`` stands in for its buffer."""

    def __init__(self, entry: NvmeCommand, value: bytes, queue: int) -> None:
        self.value, self._memory = value, np.zeros(records.COMMAND_BYTES, np.uint8)
        self._memory[records.ENTRY_AT :][: COMMAND.size] = bytearray(COMMAND.pack(*entry))
        self.record: Any = np.recarray(1, records.COMMAND, self._memory.data)[0]
        self.row = records.structure_of(records.COMMAND).from_address(self._memory.ctypes.data)
        self.row.address, self.row.queue = self._memory.ctypes.data, queue
        self.row.payload_bytes = len(value)

    def asked_keys(self) -> list[bytes]:
        """Return the keys of the next capsule."""
        first, bits = self.row.address + records.KEYS_AT, range(_KEY_COUNT)
        asked = (bit for bit in bits if self.row.asked >> bit & 1)
        return [ctypes.string_at(first + bit * KEY_BYTES, KEY_BYTES) for bit in asked]


class SimulatedTarget:
    """Runs the commands of a key in turn, as the target's lanes do."""

    def __init__(
        self, parts: AgentParts, lane: SimulatedLane, session: Session, feature: NvmeValues
    ) -> None:
        self._parts, self._lane, self._session = parts, lane, session
        self._values = Values(NAMESPACE, NvmeNamespaceConfig(id=1, hosts=("any",), persistent=True))
        assert feature.member is not None
        self._values.share(feature.member)
        self._turns: defaultdict[bytes, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._queue, self._controller = OwnedRecord(records.QUEUE), OwnedRecord(records.CONTROLLER)
        self._queue.fields.controller = self._controller.address
        self._controller.fields.forgiving = self._controller.keep(np.ones(2, np.bool_))

    async def store(self, key: bytes, value: bytes, options: int) -> None:
        """Store a value, or raise ``NvmeStatusError``."""
        await self._run(key, kv_command(Kv.STORE, key, len(value), options), value)

    async def retrieve(self, key: bytes) -> bytes | None:
        """Return a key's value, or None."""
        try:
            return await self._run(key, kv_command(Kv.RETRIEVE, key, BLOCK_BYTES))
        except NvmeStatusError as error:
            if error.status is Status.KEY_DOES_NOT_EXIST:
                return None
            raise

    async def delete(self, key: bytes) -> None:
        """Delete a key's value."""
        await self._run(key, kv_command(Kv.DELETE, key))

    async def _run(self, key: bytes, entry: NvmeCommand, value: bytes = b"") -> bytes:
        command, member = _Command(entry, value, self._queue.address), self._values.member
        assert member is not None
        row, now_ns = command.row, self._parts.environment.now_ns
        derive_keys(command.record, Address(self._values.key_table.ctypes.data), aes_address())
        async with self._turns[key]:
            kernels.begin(command.record)
            while row.step != Step.DONE:
                await (member.take(row) if row.step >= FIRST_MEMBER_STEP else self._send(command))
                kernels.go_on(command.record, member.order_address, now_ns())
        if row.status:
            raise NvmeStatusError(Status(row.status))
        return command.value[: row.result]

    async def _send(self, command: _Command) -> None:
        """Have the lane run the capsule of the command's step."""
        row, keys, lane, session = command.row, command.asked_keys(), self._lane, self._session
        opcode, length = OPCODES[row.step], 0
        if opcode == Opcode.EXIST:
            statuses = await lane.exist(session, keys)
            stamps = self._parts.blocks.versions(key_rows(keys))["stamp"].tolist()
            row.stamp = next((each for each in stamps if each != ABSENT), ABSENT)
        elif opcode == Opcode.DELETE:
            statuses = await lane.delete(session, keys)
        elif opcode == Opcode.STORE:
            statuses = await lane.store(session, {keys[0]: command.value}, persistent=False)
        else:
            (block,) = await lane.retrieve(session, keys)
            command.value, length = block or b"", len(block or b"")
            statuses = [KeyStatus.NOT_FOUND if block is None else KeyStatus.OK]
        row.capsule_status = 0
        row.reply = int.from_bytes(bytes(statuses), "little") | length << 32
