"""Timers, the pool of packets, the ports' queues, and the wires between ports."""

from __future__ import annotations

from typing import Any

from emulator.fabric.state import (
    ARRIVE,
    NEVER,
    ONE,
    PS_PER_S,
    SERVE,
    SLOT_BYTES,
    TIMERS,
    packet_at,
    port_at,
    queue_at,
)
from emulator.wire.frames import PRIORITIES
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import Address

_MASK = (1 << 31) - 1
_TURNS_OF_A_BYTE = 1024


@kernel
def mixed(value: int) -> int:
    """Hash 31 bits to 31 bits."""
    value &= _MASK
    value = (value ^ value >> 15) * 0x2C1B3C6D & _MASK
    value = (value ^ value >> 12) * 0x297A2D39 & _MASK
    return value ^ value >> 15


@kernel
def draw(net: Any) -> int:
    """Return a random fraction."""
    net.draws += 1
    return mixed(net.draws) % ONE


@kernel
def set_timer(net: Any, index: int, timer: int, at: int) -> None:
    """Set one timer of a port; ``NEVER`` stops it."""
    tree, node = words_at(net.timers, 2 * net.leaves), net.leaves + TIMERS * index + timer
    while node > 0 and tree[node] != at:
        tree[node] = at
        at = min(at, tree[node ^ 1])
        node >>= 1


@kernel
def earliest_timer(net: Any) -> int:
    """Return the number of the timer that is due first."""
    tree, node = words_at(net.timers, 2 * net.leaves), 1
    while node < net.leaves:
        node = 2 * node + int(tree[2 * node] != tree[node])
    return int(node - net.leaves)


@kernel
def wake(net: Any, index: int) -> None:
    """Let a port look for a frame as soon as it is idle."""
    set_timer(net, index, SERVE, max(net.now, port_at(net.ports, index).busy_until))


@kernel
def new_packet(net: Any) -> int:
    """Return the packet that was freed last, whose slot is cached; 0 if there is none."""
    number = net.free_packet
    if number != 0:
        net.free_packet = packet_at(net.packets, number).next
    elif net.used_packets + 1 < net.max_packets:
        net.used_packets += 1
        number = net.used_packets
    else:
        net.lacks_packets = net.must_return = 1
    return int(number)


@kernel
def free_packet(net: Any, number: int) -> None:
    """Give a packet back."""
    packet_at(net.packets, number).next = net.free_packet
    net.free_packet = number


@kernel
def slot_of(net: Any, number: int) -> Address[Any]:
    """Return the address of a packet's frame."""
    return Address(net.slots + number * SLOT_BYTES)


@kernel
def queue_of(net: Any, index: int, priority: int) -> Any:
    """Return one priority of a port."""
    return queue_at(net.queues, PRIORITIES * index + priority)


@kernel
def chained(net: Any, head: int, tail: int, number: int) -> int:
    """Append a packet to a list, and return its head."""
    packet_at(net.packets, number).next = 0
    if head == 0:
        return number
    packet_at(net.packets, tail).next = number
    return head


@kernel
def enqueue(net: Any, index: int, number: int) -> None:
    """Queue a packet for sending."""
    packet, port = packet_at(net.packets, number), port_at(net.ports, index)
    queue = queue_of(net, index, packet.priority)
    queue.head = chained(net, queue.head, queue.tail, number)
    queue.tail = number
    queue.queued_bytes += packet.wire_bytes
    queue.peak_bytes = max(queue.peak_bytes, queue.queued_bytes)
    net.peak_queue_bytes = max(net.peak_queue_bytes, queue.queued_bytes)
    port.waiting |= 1 << packet.priority
    wake(net, index)


@kernel
def dequeue(net: Any, index: int, priority: int) -> int:
    """Take the oldest packet from a queue that has one."""
    queue = queue_of(net, index, priority)
    number = queue.head
    packet = packet_at(net.packets, number)
    queue.head = packet.next
    queue.queued_bytes -= packet.wire_bytes
    if queue.head == 0:
        port_at(net.ports, index).waiting &= ~(1 << priority)
    return int(number)


@kernel
def next_queued(net: Any, index: int) -> int:
    """Take a packet of a priority that is not paused; 0 if there is none.

    Strict priorities come first, from the highest. The others share the link by their weights
    (start-time fair queueing: Goyal et al., SIGCOMM 1996).
    """
    port, weights = port_at(net.ports, index), words_at(net.weights, PRIORITIES)
    ready, chosen, earliest = port.waiting & ~port.paused, 0, NEVER
    for priority in range(PRIORITIES - 1, -1, -1):
        if ready >> priority & 1 == 0:
            continue
        if weights[priority] == 0:
            return dequeue(net, index, priority)
        turn = max(queue_of(net, index, priority).turn, port.turn)
        if turn < earliest:
            chosen, earliest = priority, turn
    if ready == 0:
        return 0
    number, port.turn = dequeue(net, index, chosen), earliest
    cost = packet_at(net.packets, number).wire_bytes * _TURNS_OF_A_BYTE // weights[chosen]
    queue_of(net, index, chosen).turn = earliest + cost
    return number


@kernel
def sending_ps(nbytes: int, rate_bps: int) -> int:
    """Return the time that some bytes take."""
    return 8 * nbytes * PS_PER_S // rate_bps


@kernel
def put_on_wire(net: Any, index: int, number: int) -> None:
    """Begin to send a packet. The peer gets it whole: it stores and forwards."""
    packet, port = packet_at(net.packets, number), port_at(net.ports, index)
    peer = port_at(net.ports, port.peer)
    port.busy_until = net.now + sending_ps(packet.wire_bytes, port.rate_bps)
    packet.arrival = port.busy_until + port.delay_ps
    if peer.wire_head == 0:
        set_timer(net, port.peer, ARRIVE, packet.arrival)
    peer.wire_head = chained(net, peer.wire_head, peer.wire_tail, number)
    peer.wire_tail = number


@kernel
def take_from_wire(net: Any, index: int) -> int:
    """Return the packet that has arrived."""
    port = port_at(net.ports, index)
    number = port.wire_head
    port.wire_head = packet_at(net.packets, number).next
    at = packet_at(net.packets, port.wire_head).arrival if port.wire_head != 0 else NEVER
    set_timer(net, index, ARRIVE, at)
    return int(number)
