"""The Key Value commands: their fields, limits and data (KV 3.2)."""

from __future__ import annotations

import logging
import struct

from dpu_agent.nvmeof.admin_commands import namespace_of
from dpu_agent.nvmeof.exchange import Exchange
from dpu_agent.nvmeof.limits import MAX_NVME_KEY_BYTES, MAX_VALUE_BYTES
from dpu_agent.nvmeof.namespace_values import Values
from dpu_agent.nvmeof.subsystem import Controller
from dpu_agent.nvmeof.values.listing import MAX_LISTED_KEYS
from dpu_agent.nvmeof.wire import (
    ONLY_IF_ABSENT,
    ONLY_IF_PRESENT,
    Kv,
    NvmeCommand,
    NvmeStatusError,
    Status,
)
from kvlane.errors import KvlaneError

_BOTH_CONDITIONS = ONLY_IF_PRESENT | ONLY_IF_ABSENT
_ALL_NAMESPACES = 0xFFFF_FFFF
_COUNT_BYTES = _LEAST_ENTRY_BYTES = 4
_log = logging.getLogger(__name__)


async def run_io(controller: Controller, exchange: Exchange) -> int | None:
    """Run a command of an I/O queue, and return its completion's result.

    None means that the lane has it back. It has passed a common command only because the session
    was not open yet.
    """
    command, subsystem = exchange.command, controller.subsystem
    opcode, length = command.opcode, command.dword11 & 0xFF
    if opcode not in subsystem.opcodes:
        raise NvmeStatusError(Status.INVALID_OPCODE)
    if opcode == Kv.FLUSH:
        _flush(controller, command)
        return 0
    values = namespace_of(controller, command)
    if length > MAX_NVME_KEY_BYTES or not (length or opcode == Kv.LIST):
        raise NvmeStatusError(Status.INVALID_KEY_SIZE)
    key = (command.key_low + command.key_high)[:length]
    if opcode == Kv.LIST:
        await controller.session(values)  # an agent that refuses sessions lists no key
        await _list(controller, exchange, values, key)
        return 0
    nbytes = _payload_bytes(command, subsystem.facts.value_bytes)
    exchange.require_span(nbytes)
    exchange.hand_back(await controller.session(values))
    return None


def _flush(controller: Controller, command: NvmeCommand) -> None:
    """Each Store of a persistent namespace has synced its value. No other can promise that."""
    if command.nsid == _ALL_NAMESPACES:
        flushed = list(controller.namespaces.values())
    else:
        flushed = [namespace_of(controller, command)]
    for values in flushed:
        if not values.config.persistent:
            if not values.has_refused_flush:
                _log.warning(
                    "a Flush is refused, because the NVMe namespace %s is a cache; set its "
                    "`persistent`, or send no Flush",
                    values.name,
                )
            values.has_refused_flush = True
            raise NvmeStatusError(Status.INVALID_OPCODE)


def _payload_bytes(command: NvmeCommand, value_bytes: int) -> int:
    """Return the length of a Retrieve's buffer or of a valid Store's value, and else 0."""
    if command.opcode != Kv.STORE:
        return min(command.dword10, MAX_VALUE_BYTES) if command.opcode == Kv.RETRIEVE else 0
    if command.dword11 & _BOTH_CONDITIONS == _BOTH_CONDITIONS:
        raise NvmeStatusError(Status.INVALID_FIELD)
    if command.dword10 > value_bytes:
        raise NvmeStatusError(Status.INVALID_VALUE_SIZE)
    return command.dword10


async def _list(controller: Controller, exchange: Exchange, values: Values, first: bytes) -> None:
    """Answer with a count, and with as many whole keys as fit (KV 3.2.2)."""
    room = min(exchange.command.dword10, MAX_VALUE_BYTES)
    if room < _COUNT_BYTES:
        raise NvmeStatusError(Status.INVALID_FIELD)
    buffer, end, count = await exchange.room(room, controller.allowance), _COUNT_BYTES, 0
    most = min(room // _LEAST_ENTRY_BYTES, MAX_LISTED_KEYS)
    try:
        keys = await controller.subsystem.agent.list_keys(values, first, most)
    except KvlaneError as error:
        raise NvmeStatusError(Status.INTERNAL_ERROR) from error
    for key in keys:
        entry = struct.pack(f"<H{len(key)}s", len(key), key) + bytes(-(2 + len(key)) % 4)
        if end + len(entry) > room:
            break
        buffer.view[end : end + len(entry)] = entry
        end, count = end + len(entry), count + 1
    buffer.view[:_COUNT_BYTES], exchange.reply_bytes = struct.pack("<I", count), end
