"""The loop of a network, which handles its timers in their order, and the calls of its users."""

from __future__ import annotations

from typing import Any

from emulator.fabric import _host_kernels as hosts
from emulator.fabric import _pause_kernels as pauses
from emulator.fabric import _switch_kernels as switches
from emulator.fabric import _wire_kernels as wires
from emulator.fabric.state import (
    ARRIVE,
    FRAME_BYTES,
    NEVER,
    NO_PORT,
    PAUSE,
    SERVE,
    SLOT_BYTES,
    TEND,
    TIMERS,
    capture_at,
    flow_at,
    network_at,
    packet_at,
    port_at,
)
from emulator.link.cable import MAX_BODY_BYTES
from emulator.wire.frames import frame_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import copy, words_at
from kvlane.kernels.native.records import Address

_MOST_OFFERED = 1024
"""A NIC that keeps to its credits stays below so many waiting frames."""


@kernel
def _tend(net: Any, index: int) -> None:
    due = pauses.follow_pauses(net, index)
    if index >= net.host_count and net.watchdog_ps != 0:
        due = min(due, switches.watch(net, index))
    wires.set_timer(net, index, TEND, due)
    wires.wake(net, index)


@kernel
def _arrive(net: Any, index: int) -> None:
    port, number = port_at(net.ports, index), wires.take_from_wire(net, index)
    priority = packet_at(net.packets, number).priority
    if port.is_down != 0 or (port.loss != 0 and wires.draw(net) < port.loss):
        port.lost_frames += priority != PAUSE
        wires.free_packet(net, number)
        return
    if port.is_captured != 0 and net.captured < net.max_captures:
        noted = capture_at(net.captures, net.captured)
        noted.time, noted.port, noted.priority = net.now, index, priority
        copy(net.capture_slots + net.captured * SLOT_BYTES, wires.slot_of(net, number), SLOT_BYTES)
        net.captured += 1
    if priority == PAUSE:
        pauses.take_pause(net, index, number)
        wires.free_packet(net, number)
        wires.set_timer(net, index, TEND, net.now)
    elif index < net.host_count:
        hosts.receive_at_host(net, index, number)
    else:
        switches.forward(net, index, number)


@kernel
def _next_data(net: Any, index: int) -> int:
    port = port_at(net.ports, index)
    has_engine = port.sender != NO_PORT
    number = hosts.next_of_engines(net, index) if has_engine else wires.next_queued(net, index)
    if number != 0:
        packet = packet_at(net.packets, number)
        queue = wires.queue_of(net, index, packet.priority)
        queue.tx_frames += 1
        queue.tx_bytes += packet.wire_bytes
        if index >= net.host_count:
            switches.depart(net, index, number)
        elif not has_engine:
            port.offered_frames -= 1
    return number


@kernel
def _serve(net: Any, index: int) -> None:
    """Send one frame. A pause overtakes all data."""
    port, due = port_at(net.ports, index), NEVER
    if port.to_tell != 0:
        number = pauses.new_pause(net, index)
        wires.set_timer(net, index, TEND, net.now if number != 0 else port.renew_at)
    else:
        number = _next_data(net, index)
    if number != 0:
        wires.put_on_wire(net, index, number)
        if port.sender != NO_PORT or port.to_tell != 0 or port.waiting & ~port.paused != 0:
            due = port.busy_until
    elif port.sender != NO_PORT:
        due = hosts.engines_deadline(net, index)
    wires.set_timer(net, index, SERVE, due)


@kernel
def run(address: int, until: int) -> None:
    """Advance to a time, or until ``must_return``. An idle network keeps its time."""
    net = network_at(address, 0)
    tree, starts = words_at(net.timers, 2), words_at(net.starts, net.start_count)
    net.must_return = 0
    while net.must_return == 0:
        start = NEVER
        if net.started < net.start_count:
            start = flow_at(net.flows, starts[net.started]).start
        due = min(start, tree[1])
        if due > until:
            net.now = net.now if due == NEVER else until
            return
        net.now = max(net.now, due)
        if due == start:
            net.started += 1
            hosts.start_flow(net, starts[net.started - 1])
            continue
        number = wires.earliest_timer(net)
        index, timer = number // TIMERS, number % TIMERS
        if timer == ARRIVE:
            _arrive(net, index)
        elif timer == SERVE:
            _serve(net, index)
        elif timer == TEND:
            _tend(net, index)
        else:
            hosts.drain(net, index)


@kernel
def wake_port(address: int, index: int) -> None:
    """Let a port look for a frame, because it has other senders now."""
    wires.wake(network_at(address, 0), index)


@kernel
def next_hop(address: int, index: int, source: int, target: int, source_port: int) -> int:
    """Return the port that follows one on a flow's way between two hosts, or ``NO_PORT``."""
    net = network_at(address, 0)
    hashed = hosts.flow_hash(
        port_at(net.ports, source).gid_lo, port_at(net.ports, target).gid_lo, source_port
    )
    switch = port_at(net.ports, port_at(net.ports, index).peer).switch
    return switches.choose_port(net, switch, target, hashed)


@kernel
def _host_of(net: Any, frame: Any) -> int:
    for index in range(net.host_count):
        port = port_at(net.ports, index)
        is_same = port.gid_hi == frame.dst_hi and port.gid_lo == frame.dst_lo
        if is_same and port.udp_port == frame.dst_port and port.udp_port != 0:
            return index
    return NO_PORT


@kernel
def offer(address: int, index: int, data: Address[bytes], nbytes: int) -> int:
    """Queue the whole frames among some bytes of a NIC's cable at its port.

    Return how many bytes they have, or -1 if these are no frames.
    """
    net, at = network_at(address, 0), 0
    port, frame = port_at(net.ports, index), frame_at(net.scratch, 0)
    while at + FRAME_BYTES <= nbytes:
        copy(net.scratch, data + at, FRAME_BYTES)
        ports = frame.src_port | frame.dst_port | frame.ip_id | frame.ip_frag
        is_sound = ports >> 16 == 0 and frame.tos >> 8 == 0 and frame.flow_label >> 20 == 0
        if not (is_sound and frame.offset >= 0 and 0 <= frame.length <= MAX_BODY_BYTES):
            return -1
        if at + FRAME_BYTES + frame.length > nbytes:
            break
        host, number = _host_of(net, frame), 0
        if host != NO_PORT and port.offered_frames < _MOST_OFFERED:
            number = wires.new_packet(net)
        if number == 0:
            port.lost_frames += 1
            wires.queue_of(net, index, hosts.priority_of(net, frame)).dropped_frames += 1
        else:
            copy(wires.slot_of(net, number), data + at, FRAME_BYTES + frame.length)
            hosts.describe(net, number, host)
            port.offered_frames += 1
            wires.enqueue(net, index, number)
        at += FRAME_BYTES + frame.length
    return at


@kernel
def collect(address: int, index: int, out: Address[bytes], room_bytes: int) -> int:
    """Move frames from a receive buffer to the bytes of its NIC's cable; return their length."""
    net, at = network_at(address, 0), 0
    while port_at(net.ports, index).inbox_head != 0 and at + SLOT_BYTES <= room_bytes:
        number = hosts.take_received(net, index)
        slot = wires.slot_of(net, number)
        nbytes = FRAME_BYTES + frame_at(slot, 0).length
        copy(out + at, slot, nbytes)
        wires.free_packet(net, number)
        at += nbytes
    return at
