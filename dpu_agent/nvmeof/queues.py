"""One queue of a host: its Connect, its authentication, and the answer to each command."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from enum import Enum, auto

from dpu_agent.config.nvmeof import DISCOVERY_NQN, is_nqn
from dpu_agent.nvmeof import limits, wire
from dpu_agent.nvmeof.admin_commands import get_property, run_admin, set_property
from dpu_agent.nvmeof.authentication import Authentication
from dpu_agent.nvmeof.exchange import Exchange, QueueEndedError, QueueLink
from dpu_agent.nvmeof.io_commands import run_io
from dpu_agent.nvmeof.subsystem import Controller, Subsystem
from dpu_agent.nvmeof.wire import Fabrics, NvmeStatusError, Status
from kvlane.errors import PermissionDeniedError

_QUEUE_ID_AT, _SIZE_AT, _IN_DATA = 42, 44, 1 << 16
_CONTROLLER_AT, _SUBSYSTEM_AT, _HOST_AT = _IN_DATA | 16, _IN_DATA | 256, _IN_DATA | 512
"""A refused Connect names the offset of its wrong field (Base 6.3)."""
_KEEP_ALIVE_GRACE_MS = 1000
_COMMAND = "any command but a fabrics command"
_log = logging.getLogger(__name__)


class QueueState(Enum):
    """The state of a queue."""

    NEW = auto()
    CONNECTING = auto()
    AUTHENTICATING = auto()
    READY = auto()
    CLOSED = auto()


_SECURITY = (Fabrics.AUTHENTICATION_SEND, Fabrics.AUTHENTICATION_RECEIVE)
_ACCEPTED: dict[QueueState, tuple[set[int | str], Status]] = {
    QueueState.NEW: ({Fabrics.CONNECT}, Status.SEQUENCE_ERROR),
    QueueState.CONNECTING: (set(), Status.SEQUENCE_ERROR),
    QueueState.AUTHENTICATING: ({*_SECURITY}, Status.AUTHENTICATION_REQUIRED),
    QueueState.READY: ({*Fabrics, _COMMAND} - {Fabrics.CONNECT}, Status.SEQUENCE_ERROR),
    QueueState.CLOSED: (set(), Status.SEQUENCE_ERROR),
}
"""The commands that each state accepts, and its status for the others."""


class Queue:
    """A submission queue and its completion queue, over one connection."""

    def __init__(self, subsystem: Subsystem, link: QueueLink) -> None:
        self._subsystem, self._link = subsystem, link
        self.state, self._opened_at = QueueState.NEW, subsystem.now
        self._controller: Controller | None = None
        self._authentication: Authentication | None = None
        self._number = 0
        self._has_told_failure = False
        self._fabrics: dict[int, Callable[[Exchange], Awaitable[int]]] = {
            Fabrics.CONNECT: self._connect,
            Fabrics.PROPERTY_GET: self._property,
            Fabrics.PROPERTY_SET: self._property,
            Fabrics.AUTHENTICATION_SEND: self._authenticate,
            Fabrics.AUTHENTICATION_RECEIVE: self._authenticate,
        }

    def take(self, exchange: Exchange, *, is_damaged: bool = False) -> None:
        """Begin with a command that the lane has passed."""
        if self._controller is not None and self.state is QueueState.READY:
            self._controller.record.heard_at = self._subsystem.now
        self._subsystem.tasks.ready.append(self._serve(exchange, is_damaged))

    def tick(self) -> None:
        """End a queue whose host has not set it up in time, or has missed its keep-alive."""
        now, controller = self._subsystem.now, self._controller
        if self.state is not QueueState.READY and now - self._opened_at > limits.SETUP_NS:
            self.close("the host has not connected and authenticated in time")
        elif self.state is QueueState.READY and controller and self._number == 0:
            allowed_ms = controller.keep_alive_ms or limits.DISCOVERY_IDLE_MS * controller.discovers
            silent_ns = now - controller.record.heard_at
            if allowed_ms and silent_ns > (allowed_ms + _KEEP_ALIVE_GRACE_MS) * 1_000_000:
                self.close("the host has missed its keep-alive")

    def close(self, fault: str = "") -> None:
        """End the connection, because of ``fault`` or in order. An admin queue ends all others."""
        if self.state is QueueState.CLOSED:
            return
        self._become(QueueState.CLOSED)
        controller = self._controller
        if fault:
            self._subsystem.counts["nvmeof_failed_connections"] += 1
            host = f"queue {self._number} of {controller.host_nqn!r}" if controller else "a queue"
            _log.warning("NVMe: %s at %s ends: %s", host, self._link.port, fault)
        self._link.close()
        if controller is not None and controller.queues.get(self._number) is self:
            del controller.queues[self._number]
            if self._number == 0:
                controller.close()

    def leave(self) -> None:
        """Note that the last command of the closed queue has ended."""
        controller, self._controller = self._controller, None
        if controller is not None:
            controller.running -= 1
            controller.settle()

    def _become(self, state: QueueState) -> None:
        self.state = state
        self._link.let_lane_run(is_ready=state is QueueState.READY)

    async def _serve(self, exchange: Exchange, is_damaged: bool) -> None:
        try:
            try:
                if is_damaged:  # TCP 3.5
                    raise NvmeStatusError(Status.TRANSIENT_TRANSPORT_ERROR)
                status, result = 0, await self._execute(exchange)
            except NvmeStatusError as error:
                status, result = error.status, error.result
            if result is not None:
                await self._link.answer(exchange, status, result)
            if self._has_told_failure:
                self.close()
        except QueueEndedError:
            self.close()
        except Exception:  # a host's input must not end the agent
            _log.exception("an NVMe command has failed")
            self.close("a fault of the agent")
        finally:
            exchange.release()

    async def _execute(self, exchange: Exchange) -> int | None:
        command, controller = exchange.command, self._controller
        kind = command.nsid & 0xFF if command.opcode == wire.FABRICS else _COMMAND
        accepted, refusal = _ACCEPTED[self.state]
        if kind != _COMMAND and kind not in self._fabrics:
            raise NvmeStatusError(Status.INVALID_OPCODE)
        if kind not in accepted:
            raise NvmeStatusError(refusal)
        if command.flags & wire.FUSED_AND_POINTER_BITS != wire.USES_SGL:
            raise NvmeStatusError(Status.INVALID_FIELD)
        if isinstance(kind, int):
            return await self._fabrics[kind](exchange)
        if controller is None or not controller.is_enabled:
            raise NvmeStatusError(Status.SEQUENCE_ERROR)
        if self._number == 0:
            return await run_admin(controller, exchange, self._link.port)
        return await run_io(controller, exchange)

    async def _property(self, exchange: Exchange) -> int:
        if self._number or self._controller is None:
            raise NvmeStatusError(Status.INVALID_OPCODE)
        is_get = exchange.command.nsid & 0xFF == Fabrics.PROPERTY_GET
        return (get_property if is_get else set_property)(self._controller, exchange.command)

    async def _connect(self, exchange: Exchange) -> int:
        """Connect (Base 6.3). After a refusal the host may try again."""
        command, subsystem = exchange.command, self._subsystem
        self.state = QueueState.CONNECTING
        try:
            data = (await exchange.receive(wire.CONNECT_DATA.size)).view
            if self.state is not QueueState.CONNECTING:
                raise QueueEndedError
        finally:
            if self.state is QueueState.CONNECTING:
                self.state = QueueState.NEW
        host_id, controller_id, *names = wire.CONNECT_DATA.unpack_from(data)
        nqn, host_nqn = (name.partition(b"\0")[0].decode(errors="replace") for name in names)
        number, entries = command.dword10 >> 16, (command.dword11 & 0xFFFF) + 1
        if command.dword10 & 0xFFFF:
            raise NvmeStatusError(Status.INCOMPATIBLE_FORMAT)
        _require(1 < entries <= limits.MAX_QUEUE_ENTRIES, _SIZE_AT)
        _require(nqn in (subsystem.nqn, DISCOVERY_NQN), _SUBSYSTEM_AT)
        _require(is_nqn(host_nqn), _HOST_AT)
        if not subsystem.keys:
            self._require_trusted(host_nqn)
        if number:
            controller = self._controller_of(controller_id, (host_nqn, host_id), number)
            _require(nqn == subsystem.nqn, _SUBSYSTEM_AT)
        else:
            _require(controller_id == wire.NEW_CONTROLLER, _CONTROLLER_AT)
            self._admit(host_nqn, discovers=nqn == DISCOVERY_NQN)
            host = host_nqn, host_id
            controller = Controller(
                subsystem, host, command.dword12, discovers=nqn != subsystem.nqn
            )
        self._controller, self._number = controller, number
        self._link.join(controller.address, number, entries)
        controller.running += 1
        if subsystem.keys and not controller.discovers:
            keys = subsystem.keys[host_nqn], nqn, subsystem.keys.get(nqn)
            self._authentication = Authentication(*keys, subsystem.agent.random_bytes)
        self._become(QueueState.AUTHENTICATING if self._authentication else QueueState.READY)
        controller.queues[number] = self
        return controller.id | wire.NEEDS_AUTHENTICATION * bool(self._authentication)

    def _require_trusted(self, host_nqn: str) -> None:
        """Without keys, a host's name proves nothing, so each of its queues needs trust."""
        try:
            self._subsystem.agent.admit(self._link.peer)
        except PermissionDeniedError as error:
            self._subsystem.refuse(host_nqn, str(error))
            raise NvmeStatusError(Status.INVALID_HOST) from None

    def _admit(self, host_nqn: str, *, discovers: bool) -> None:
        subsystem = self._subsystem
        if not discovers and not subsystem.namespaces_of(host_nqn):
            subsystem.refuse(host_nqn, "no namespace lists it; add it to their hosts")
            raise NvmeStatusError(Status.INVALID_HOST)
        if not discovers and subsystem.keys and host_nqn not in subsystem.keys:
            subsystem.refuse(host_nqn, "it has no key; add one to nvmeof.keys_file")
            raise NvmeStatusError(Status.INVALID_HOST)
        alike = sum(each.discovers == discovers for each in subsystem.controllers.values())
        most = limits.MAX_DISCOVERY_CONTROLLERS if discovers else limits.MAX_CONTROLLERS
        if alike >= most or subsystem.agent.is_draining():
            subsystem.refuse(host_nqn, "the agent drains or has no free controller; use another")
            raise NvmeStatusError(Status.CONTROLLER_BUSY)

    def _controller_of(
        self, controller_id: int, host: tuple[str, bytes], number: int
    ) -> Controller:
        controller = self._subsystem.controllers.get(controller_id)
        if controller is None or controller.host != host or 0 not in controller.queues:
            raise NvmeStatusError(Status.INVALID_PARAMETERS, _CONTROLLER_AT)
        _require(not controller.discovers and number <= controller.io_queues, _QUEUE_ID_AT)
        if not controller.is_enabled or number in controller.queues:
            raise NvmeStatusError(Status.SEQUENCE_ERROR)
        return controller

    async def _authenticate(self, exchange: Exchange) -> int:
        """Authentication Send and Receive (Base 6.1 and 6.2)."""
        command, chap, controller = exchange.command, self._authentication, self._controller
        if chap is None or controller is None or command.dword10 >> 8 != wire.CHAP_PROTOCOL >> 8:
            raise NvmeStatusError(Status.INVALID_FIELD)
        if command.nsid & 0xFF == Fabrics.AUTHENTICATION_RECEIVE:
            if not chap.answer:
                raise NvmeStatusError(Status.SEQUENCE_ERROR)
            await exchange.reply(chap.answer, command.dword11)
            chap.answer, self._has_told_failure = b"", chap.failure is not None
            return 0
        buffer, had_failed = await exchange.receive(command.dword11), chap.failure
        chap.take(bytes(buffer.view[: command.dword11]))
        if chap.failure and not had_failed:
            self._subsystem.refuse(controller.host_nqn, f"{chap.failure.name} in DH-HMAC-CHAP")
        if self.state is not QueueState.CLOSED:
            self._become(QueueState.READY if chap.has_passed else QueueState.AUTHENTICATING)
            if chap.has_passed:
                controller.record.heard_at = self._subsystem.now
        return 0


def _require(holds: bool, field_at: int) -> None:
    if not holds:
        raise NvmeStatusError(Status.INVALID_PARAMETERS, field_at)
