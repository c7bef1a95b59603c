"""Priority-based flow control (IEEE 802.1Qbb), the same at the ports of switches and of NICs."""

from __future__ import annotations

from typing import Any

from emulator.fabric._wire_kernels import new_packet, queue_of, slot_of, wake
from emulator.fabric.state import (
    FRAME_BYTES,
    NEVER,
    PAUSE,
    PAUSE_WIRE_BYTES,
    PS_PER_S,
    packet_at,
    port_at,
)
from emulator.wire._byte_kernels import get_be, put_be
from emulator.wire.frames import PRIORITIES, frame_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import bytes_at, words_at

# The frame of IEEE 802.3 annex 31D, without its FCS.
_PAUSE_BYTES, _VECTOR_AT, _TIMES_AT = 60, 16, 18
_DESTINATION, _TYPE_AND_OPCODE = 0x0180C2000001, 0x88080101
_LONGEST_QUANTA, _QUANTUM_BITS = 0xFFFF, 512
LOCAL_ADDRESS = 0x020000000000
"""A port's Ethernet address is this plus its number."""


@kernel
def _quanta_ps(port: Any, quanta: int) -> int:
    return int(quanta * (_QUANTUM_BITS * PS_PER_S // port.rate_bps))


@kernel
def set_pausing(net: Any, index: int, priority: int, is_on: bool) -> None:
    """Have a port send XOFF or XON, if that changes its state."""
    port, bit = port_at(net.ports, index), 1 << priority
    if (port.pausing & bit != 0) == is_on:
        return
    port.pausing ^= bit
    port.to_tell |= bit
    queue = queue_of(net, index, priority)
    if is_on:
        queue.tx_xoffs += 1
        queue.pausing_from = net.now
    else:
        queue.tx_pause_ps += net.now - queue.pausing_from
    wake(net, index)


@kernel
def new_pause(net: Any, index: int) -> int:
    """Return a frame with all that a port has to tell. Each one renews the running pauses."""
    port, number = port_at(net.ports, index), new_packet(net)
    if number == 0:
        return 0
    packet, address = packet_at(net.packets, number), slot_of(net, number) + FRAME_BYTES
    packet.priority, packet.wire_bytes = PAUSE, PAUSE_WIRE_BYTES
    frame_at(slot_of(net, number), 0).length = _PAUSE_BYTES
    octets, vector = bytes_at(address, _PAUSE_BYTES), port.to_tell | port.pausing
    for at in range(_PAUSE_BYTES):
        octets[at] = 0
    put_be(address, _DESTINATION, 6)
    put_be(address + 6, LOCAL_ADDRESS + index, 6)
    put_be(address + 12, _TYPE_AND_OPCODE, 4)
    put_be(address + _VECTOR_AT, vector, 2)
    for priority in range(PRIORITIES):
        queue_of(net, index, priority).tx_pauses += vector >> priority & 1
        quanta = _LONGEST_QUANTA * (port.pausing >> priority & 1)
        put_be(address + _TIMES_AT + 2 * priority, quanta, 2)
    port.to_tell = 0
    port.renew_at = net.now + _quanta_ps(port, _LONGEST_QUANTA // 2)
    return number


@kernel
def take_pause(net: Any, index: int, number: int) -> None:
    """Note the times of a received frame; 0 resumes. ``follow_pauses`` applies them."""
    port, address = port_at(net.ports, index), slot_of(net, number) + FRAME_BYTES
    vector = get_be(address + _VECTOR_AT, 2)
    for priority in range(PRIORITIES):
        if vector >> priority & 1 == 0:
            continue
        queue, quanta = (
            queue_of(net, index, priority),
            get_be(address + _TIMES_AT + 2 * priority, 2),
        )
        queue.rx_pauses += 1
        if quanta != 0 and queue.paused_until == 0:
            queue.rx_xoffs += 1
            queue.paused_from = net.now + net.response_ps
        if quanta != 0 or queue.paused_until != 0:
            queue.paused_until = net.now + _quanta_ps(port, quanta)
        if quanta != 0 and queue.storm_until != 0:
            queue.storm_until = net.now + net.watchdog_ps


@kernel
def follow_pauses(net: Any, index: int) -> int:
    """Begin, end and renew the pauses of a port, and return when the next is due."""
    port, due = port_at(net.ports, index), NEVER
    port.paused = port.paused_dscps = 0
    for priority in range(PRIORITIES):
        queue = queue_of(net, index, priority)
        if queue.paused_until == 0:
            continue
        if net.now >= queue.paused_until:
            queue.rx_pause_ps += max(queue.paused_until - queue.paused_from, 0)
            queue.paused_until = 0
        elif net.now >= queue.paused_from:
            port.paused |= 1 << priority
            port.paused_dscps |= words_at(net.dscp_bits, PRIORITIES)[priority]
            due = min(due, queue.paused_until)
        else:
            due = min(due, queue.paused_from)
    if port.pausing != 0 and net.now >= port.renew_at:
        port.to_tell |= port.pausing
    elif port.pausing != 0:
        due = min(due, port.renew_at)
    return int(due)
