"""A switch: ECMP, a shared buffer with dynamic thresholds and headroom, ECN and the watchdog.

The buffer is counted by ingress port and priority. The threshold is alpha times the free shared
bytes (Choudhury and Hahne, 1998).
"""

from __future__ import annotations

from typing import Any

from emulator.fabric._pause_kernels import set_pausing
from emulator.fabric._wire_kernels import (
    dequeue,
    draw,
    enqueue,
    free_packet,
    mixed,
    queue_of,
    slot_of,
)
from emulator.fabric.state import NEVER, NO_PORT, ONE, packet_at, port_at, switch_at
from emulator.wire.frames import PRIORITIES, frame_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import words_at

_RESUME_BYTES = 3072
"""XON is sent so far below the threshold."""
_CONGESTION_EXPERIENCED = 3


@kernel
def choose_port(net: Any, switch: int, host: int, flow_hash: int) -> int:
    """Return the port by which a flow leaves a switch, or ``NO_PORT``."""
    home = port_at(net.ports, port_at(net.ports, host).via)
    if home.switch == switch:
        return int(home.peer)
    at = words_at(net.routes + 8 * (switch * net.switch_count + home.switch), 1)[0]
    count = words_at(net.choices + 8 * at, 1)[0]
    if count == 0:
        return NO_PORT
    choice = mixed(flow_hash ^ switch_at(net.switches, switch).salt) % count
    return int(words_at(net.choices + 8 * (at + 1 + choice), 1)[0])


@kernel
def _threshold(net: Any, switch: Any) -> int:
    return int(max(switch.shared_bytes - switch.used_bytes, 0) * net.alpha // ONE)


@kernel
def _shared_part(net: Any, priority: int, held_bytes: int) -> int:
    """Only a lossless priority has a reserve."""
    return int(max(held_bytes - net.reserve_bytes * (net.lossless >> priority & 1), 0))


@kernel
def _admit(net: Any, index: int, priority: int, nbytes: int) -> bool:
    """Count a packet against its ingress port; return False if it has no room."""
    port, queue = port_at(net.ports, index), queue_of(net, index, priority)
    switch, is_lossless = switch_at(net.switches, port.switch), net.lossless >> priority & 1 != 0
    before = _shared_part(net, priority, queue.held_bytes)
    shared = _shared_part(net, priority, queue.held_bytes + nbytes)
    fits = switch.used_bytes + shared - before <= switch.shared_bytes
    if fits and shared <= _threshold(net, switch):
        queue.held_bytes += nbytes
        switch.used_bytes += shared - before
        if is_lossless and shared > 0 and shared >= _threshold(net, switch):
            set_pausing(net, index, priority, True)
        return True
    if is_lossless and queue.held_bytes + queue.headroom_bytes > 0:
        set_pausing(net, index, priority, True)  # a departure will resume it
    if not is_lossless or queue.headroom_bytes + nbytes > port.headroom_bytes:
        queue.refused_frames += 1
        return False
    if net.pool_bytes != 0 and switch.used_pool_bytes + nbytes > net.pool_bytes:
        queue.refused_frames += 1
        switch.pool_drops += 1
        return False
    switch.used_pool_bytes += nbytes
    queue.headroom_bytes += nbytes
    queue.peak_headroom_bytes = max(queue.peak_headroom_bytes, queue.headroom_bytes)
    set_pausing(net, index, priority, True)
    return True


@kernel
def _release(net: Any, packet: Any) -> None:
    """Give a packet's room back, that of the headroom first."""
    port, priority = port_at(net.ports, packet.ingress), packet.priority
    switch, queue = switch_at(net.switches, port.switch), queue_of(net, packet.ingress, priority)
    from_headroom = min(queue.headroom_bytes, packet.wire_bytes)
    before = _shared_part(net, priority, queue.held_bytes)
    queue.headroom_bytes -= from_headroom
    switch.used_pool_bytes -= from_headroom
    queue.held_bytes -= packet.wire_bytes - from_headroom
    shared = _shared_part(net, priority, queue.held_bytes)
    switch.used_bytes -= before - shared
    if queue.headroom_bytes == 0 and (
        shared == 0 or shared + _RESUME_BYTES <= _threshold(net, switch)
    ):
        set_pausing(net, packet.ingress, priority, False)


@kernel
def forward(net: Any, index: int, number: int) -> None:
    """Queue a received packet at its way out, or drop it."""
    packet, port = packet_at(net.packets, number), port_at(net.ports, index)
    out = choose_port(net, port.switch, packet.host, packet.flow_hash)
    if out == NO_PORT:
        port.lost_frames += 1
    elif queue_of(net, out, packet.priority).storm_until != 0:
        queue_of(net, out, packet.priority).dropped_frames += 1
    elif _admit(net, index, packet.priority, packet.wire_bytes):
        packet.ingress = index
        enqueue(net, out, number)
        return
    free_packet(net, number)


@kernel
def depart(net: Any, index: int, number: int) -> None:
    """Release a packet that leaves, and mark it by the queue behind it (RED; RFC 3168)."""
    packet = packet_at(net.packets, number)
    _release(net, packet)
    port, queue = port_at(net.ports, index), queue_of(net, index, packet.priority)
    if packet.is_ecn_capable == 0 or queue.queued_bytes <= port.ecn_min_bytes:
        return
    if queue.queued_bytes <= port.ecn_max_bytes:
        chance = port.ecn_probability * (queue.queued_bytes - port.ecn_min_bytes)
        if draw(net) * (port.ecn_max_bytes - port.ecn_min_bytes) >= chance:
            return
    frame_at(slot_of(net, number), 0).tos |= _CONGESTION_EXPERIENCED
    queue.marked_frames += 1


@kernel
def _begin_storm(net: Any, index: int, priority: int) -> None:
    queue = queue_of(net, index, priority)
    queue.storms += 1
    queue.is_storm_told, queue.storm_until = 0, net.now + net.watchdog_ps
    while queue.head != 0:
        number = dequeue(net, index, priority)
        _release(net, packet_at(net.packets, number))
        free_packet(net, number)
        queue.dropped_frames += 1


@kernel
def watch(net: Any, index: int) -> int:
    """Run a port's watchdog, and return when it is due again.

    As in SONiC, a queue that stays paused drops all, until no pause has come for as long.
    """
    port, due = port_at(net.ports, index), NEVER
    for priority in range(PRIORITIES):
        queue, is_paused = queue_of(net, index, priority), port.paused >> priority & 1 != 0
        if queue.storm_until != 0 and net.now >= queue.storm_until and not is_paused:
            queue.storm_until = 0
            queue.restores += 1
        if is_paused and queue.storm_until == 0:
            if net.now < queue.paused_from + net.watchdog_ps:
                due = min(due, queue.paused_from + net.watchdog_ps)
            elif queue.is_storm_told == 0:  # the caller may look for a cycle first
                queue.is_storm_told = net.must_return = 1
                due = net.now
            else:
                _begin_storm(net, index, priority)
        if queue.storm_until > net.now:
            due = min(due, queue.storm_until)
    return int(due)
