"""A controller's properties and admin commands. Each returns its completion's result."""

from __future__ import annotations

import struct

from dpu_agent.config.nvmeof import PortAddress
from dpu_agent.nvmeof import pages
from dpu_agent.nvmeof.exchange import Exchange
from dpu_agent.nvmeof.limits import MAX_EVENT_REQUESTS, MAX_IO_QUEUES, MAX_QUEUE_ENTRIES
from dpu_agent.nvmeof.namespace_values import Values
from dpu_agent.nvmeof.subsystem import Controller
from dpu_agent.nvmeof.wire import Admin, NvmeCommand, NvmeStatusError, Property, Status

_CAPABILITIES = 1 << 43 | 1 << 37 | 30 << 24 | 1 << 16 | MAX_QUEUE_ENTRIES - 1
"""I/O command sets; the bit that Linux wants beside them; ready within 15 s (Base 3.1.3.1)."""
_SHUTDOWN, _SHUTDOWN_COMPLETE = 0b11 << 14, 0b10 << 2
_NOT_ABORTED = 1
_ERRORS, _HEALTH, _FIRMWARE, _EFFECTS, _DISCOVERY = 0x01, 0x02, 0x03, 0x05, 0x70
_QUEUES, _EVENTS, _KEEP_ALIVE, _COMMAND_SETS, _KV_CONFIGURATION = 0x07, 0x0B, 0x0F, 0x19, 0x20
_SAVE = 1 << 31
_HEALTH_PAGE = struct.pack("<BHB508x", 0, 0, 100)
"""No warning, no temperature, and all spare capacity (Base 5.16.1.3)."""


def get_property(controller: Controller, command: NvmeCommand) -> int:
    """Property Get (Base 6.5)."""
    configuration = controller.configuration
    known: dict[int, int] = {
        Property.CAPABILITIES: _CAPABILITIES,
        Property.VERSION: pages.VERSION,
        Property.CONFIGURATION: configuration,
        Property.STATUS: configuration & 1 | _SHUTDOWN_COMPLETE * bool(configuration & _SHUTDOWN),
    }
    is_wide = command.dword11 == Property.CAPABILITIES
    if command.dword11 not in known or command.dword10 & 7 != is_wide:
        raise NvmeStatusError(Status.INVALID_FIELD)
    return known[command.dword11]


def set_property(controller: Controller, command: NvmeCommand) -> int:
    """Property Set (Base 6.6); only the configuration can be set."""
    if command.dword11 != Property.CONFIGURATION or command.dword10 & 7:
        raise NvmeStatusError(Status.INVALID_FIELD)
    controller.configure(command.dword12)
    if not command.dword12 & 1:
        controller.event_requests = 0
        controller.reset()
    return 0


def namespace_of(controller: Controller, command: NvmeCommand) -> Values:
    """Return the command's namespace; one that the host may not use does not exist."""
    if (values := controller.namespaces.get(command.nsid)) is None:
        raise NvmeStatusError(Status.INVALID_NAMESPACE)
    return values


async def run_admin(controller: Controller, exchange: Exchange, port: PortAddress) -> int | None:
    """Run an admin command. None means that it gets no completion."""
    command = exchange.command
    match command.opcode:
        case Admin.IDENTIFY:
            await exchange.reply(_identify(controller, command, port), pages.PAGE_BYTES)
        case Admin.GET_LOG_PAGE:
            page, offset = _log_page(controller, command, port), command.dword12
            if offset % 4 or offset > len(page) or command.dword13:
                raise NvmeStatusError(Status.INVALID_FIELD)
            dwords = 1 + (command.dword10 >> 16 | (command.dword11 & 0xFFFF) << 16)
            await exchange.reply(page[offset:], 4 * dwords)
        case Admin.SET_FEATURES:
            _set_feature(controller, command)
            return _feature(controller, command) if command.dword10 & 0xFF == _QUEUES else 0
        case Admin.GET_FEATURES:
            return _feature(controller, command)
        case Admin.ABORT:
            return _NOT_ABORTED
        case Admin.EVENT_REQUEST:  # no event is ever reported
            if controller.event_requests == MAX_EVENT_REQUESTS:
                raise NvmeStatusError(Status.EVENT_REQUEST_LIMIT)
            controller.event_requests += 1
            return None
        case opcode if opcode != Admin.KEEP_ALIVE:
            raise NvmeStatusError(Status.INVALID_OPCODE)
    return 0


def _identify(controller: Controller, command: NvmeCommand, port: PortAddress) -> bytes:
    """Base 5.17, by the CNS value."""
    subsystem, is_kv = controller.subsystem, command.dword11 >> 24 == pages.KV_COMMAND_SET
    match command.dword10 & 0xFF:
        case 0x01:
            return pages.controller_page(controller, port)
        case _ if controller.discovers:
            pass
        case 0x00 if 0 < command.nsid <= max(subsystem.namespaces):
            values = controller.namespaces.get(command.nsid) if subsystem.is_cmx else None
            return pages.block_namespace_page(subsystem, values) if values else b""
        case 0x02 | 0x07 as kind:
            later = [nsid for nsid in controller.namespaces if nsid > command.nsid]
            return struct.pack(f"<{len(later)}I", *later) * (is_kv or kind == 0x02)
        case 0x03:
            return pages.descriptors_page(subsystem, namespace_of(controller, command))
        case 0x05 if is_kv:
            return pages.kv_namespace_page(subsystem, namespace_of(controller, command))
        case 0x06:
            return b""
        case 0x08:
            namespace_of(controller, command)
            return pages.independent_namespace_page()
        case 0x1C:
            return bytes([1 << pages.KV_COMMAND_SET])
    raise NvmeStatusError(Status.INVALID_FIELD)


def _log_page(controller: Controller, command: NvmeCommand, port: PortAddress) -> bytes:
    page, is_kv = command.dword10 & 0xFF, command.key_high[3] == pages.KV_COMMAND_SET
    if controller.discovers:
        if page == _DISCOVERY:
            return pages.discovery_page(controller, port)
    elif page == _EFFECTS:
        return pages.effects_page(controller.subsystem.opcodes if is_kv else ())
    elif page in (_ERRORS, _HEALTH, _FIRMWARE):
        return _HEALTH_PAGE if page == _HEALTH else bytes(len(_HEALTH_PAGE))
    raise NvmeStatusError(Status.INVALID_LOG_PAGE)


def _feature(controller: Controller, command: NvmeCommand) -> int:
    feature = command.dword10 & 0xFF
    if feature == _KV_CONFIGURATION:
        return int(not controller.forgiving[namespace_of(controller, command).config.id])
    known = {
        _QUEUES: (controller.io_queues - 1) * 0x1_0001,
        _KEEP_ALIVE: controller.keep_alive_ms,
        _EVENTS: 0,
        _COMMAND_SETS: 0,
    }
    if feature not in known:
        raise NvmeStatusError(Status.INVALID_FIELD)
    return known[feature]


def _set_feature(controller: Controller, command: NvmeCommand) -> None:
    feature, value = command.dword10 & 0xFF, command.dword11
    _feature(controller, command)
    if command.dword10 & _SAVE:
        raise NvmeStatusError(Status.FEATURE_NOT_SAVEABLE)
    if feature == _QUEUES:
        if len(controller.queues) > 1:  # Base 5.27.1.5
            raise NvmeStatusError(Status.SEQUENCE_ERROR)
        controller.io_queues = min(1 + (value & 0xFFFF), 1 + (value >> 16), MAX_IO_QUEUES)
    elif feature == _KEEP_ALIVE:
        controller.keep_alive_ms = value
    elif feature == _KV_CONFIGURATION:  # KV 4.1.3.1
        controller.forgiving[command.nsid] = not value & 1
