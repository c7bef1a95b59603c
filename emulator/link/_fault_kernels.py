"""The gate of a ``FaultLink``: bursts without a fault pass it, and the others go to Python."""

from __future__ import annotations

from emulator.wire.frames import BurstRecord, burst_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of


class Path:
    """One direction of the link."""

    entered_frames: int  # frames so far, which is also the number of the next
    clear_until: int  # number of the first frame that may not pass untouched
    has_new_plan: int  # the only field that a thread without the NIC's lock writes


PATH = dtype_of(Path)


class Gate:
    """State of one ``FaultLink``."""

    outward: Address[Path]
    inward: Address[Path]
    now_ns: int  # time of the latest receive
    release_ns: int  # when the first waiting frame of either direction is due
    link_context: int  # this and the next two fields come from the link below
    link_send: Address[Function]
    link_receive: Address[Function]
    send: Address[Function]  # this and the next two fields are callbacks with a burst
    receive: Address[Function]
    admit: Address[Function]  # applies the faults to a burst that is already received


GATE = dtype_of(Gate)

_path_at = accessor(Path)
_gate_at = accessor(Gate)


@kernel
def _is_clear(path: Path, frames: int) -> bool:
    """Whether the next ``frames`` frames may pass untouched."""
    return bool(path.has_new_plan == 0 and path.entered_frames + frames <= path.clear_until)


def _send(context: Address[Gate], burst: Address[BurstRecord], _second: int, _third: int) -> int:
    gate = _gate_at(context, 0)
    path = _path_at(gate.outward, 0)
    if not _is_clear(path, burst_at(burst, 0).count):
        return int(call(gate.send, 0, burst, 0, 0))
    accepted = call(gate.link_send, gate.link_context, burst, 0, 0)
    if accepted > 0:  # refused frames enter when they are offered again
        path.entered_frames += accepted
    return int(accepted)


def _receive(context: Address[Gate], burst: Address[BurstRecord], now: int, _third: int) -> int:
    gate = _gate_at(context, 0)
    gate.now_ns = max(gate.now_ns, now)
    if gate.release_ns <= gate.now_ns:
        return int(call(gate.receive, 0, burst, now, 0))
    count = call(gate.link_receive, gate.link_context, burst, now, 0)
    if count <= 0:
        return int(count)
    path = _path_at(gate.inward, 0)
    if not _is_clear(path, count):
        return int(call(gate.admit, 0, burst, 0, 0))
    path.entered_frames += count
    return int(count)


SEND = exported(_send)
RECEIVE = exported(_receive)
