"""Turn a failure that the queue's kernels found into the error that callers get."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.records import Failure
from kvlane.capsule import parse_response
from kvlane.errors import KvlaneError, ProtocolError, TransferError
from kvlane.transport.tcp.failures import explain_end
from kvlane.transport.verbs.enums import WcStatus


@dataclass(frozen=True, slots=True)
class AgentIdentity:
    """The numbers that every response of the agent must carry, and its address for errors."""

    session_id: int
    boot_id: bytes
    tcp_address: str = ""
    """Empty on other transports."""


@dataclass(frozen=True, slots=True)
class QueueFault:
    """A failure as the queue's record has it."""

    failure: Failure
    came: int
    wanted: int
    data: NDArray[np.uint8]
    """The offending response, if there is one."""


def error_of(
    fault: QueueFault, peer: AgentIdentity, cause: BaseException | None = None
) -> KvlaneError:
    """Build the error. ``cause`` is the exception of a failed NIC function."""
    if fault.failure is Failure.COMPLETION:
        return error_of_loss(peer, fault.came)
    if fault.failure is Failure.POST:
        reason = "its queue is full" if cause is None else cause
        return TransferError(f"the NIC takes no commands ({reason}); connect anew")
    if fault.failure is Failure.NIC:
        reason = "its completions and its queues do not add up" if cause is None else repr(cause)
        return TransferError(f"the driver's poller failed: {reason}")
    return ProtocolError(f"{_described(fault, peer)}; the connection was given up, connect anew")


def error_of_loss(peer: AgentIdentity, status: int = WcStatus.WR_FLUSH_ERR) -> TransferError:
    """Build the error of a broken data path, from a completion's status if there is one."""
    if peer.tcp_address:
        explained = explain_end(status, f"the agent at {peer.tcp_address}")
        return TransferError(f"{explained}, then connect anew")
    name = _status_name(status)
    return TransferError(f"the data path to the agent failed ({name}); connect anew")


def _described(fault: QueueFault, peer: AgentIdentity) -> str:
    try:
        response = parse_response(fault.data)
    except ProtocolError as error:
        return str(error)
    match fault.failure:
        case Failure.FOREIGN:
            return (
                f"a response of session {response.session}, boot {response.boot_id.hex()} came "
                f"to session {peer.session_id}, boot {peer.boot_id.hex()}"
            )
        case Failure.NOT_IN_FLIGHT:
            return f"a response came to command {response.command_id}, not in flight"
        case Failure.OTHER_OPCODE:
            return (
                f"command {response.command_id} was 0x{fault.wanted:02x}, "
                f"its response says 0x{response.opcode:02x}"
            )
        case Failure.WRONG_COUNT:
            return f"{len(response.results)} results came, {fault.wanted} were due"
        case Failure.UNKNOWN_KEY_STATUS:
            return f"the agent answered with the unknown key status {fault.came}"
        case Failure.TOO_LONG:
            return f"the agent says that it wrote {fault.came} bytes into a shorter buffer"
        case Failure.OVERMATCHED:
            return f"the agent matched {response.result} keys of {fault.wanted}"
        case _:
            return "a response could not be used"


def _status_name(status: int) -> str:
    try:
        return WcStatus(status).name
    except ValueError:
        return str(status)
