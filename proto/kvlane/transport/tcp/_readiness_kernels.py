"""Find the queue pairs whose sockets are ready, at a cost that idle ones do not raise.

Active sockets are polled directly, so one system call both sleeps and tells which are ready.
A queue pair without work is parked in the device's epoll, until its socket or a post revives it.
Nothing is ever taken out of the epoll, so a forked child cannot disturb its parent's.
"""

from __future__ import annotations

import select

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native._active_set_kernels import activate, active_count, active_row
from kvlane.kernels.native._epoll_kernels import arm, event_at, take_events
from kvlane.kernels.native._sleep_kernels import watch
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_TCP_QUEUE_PAIRS
from kvlane.transport.tcp._incoming_kernels import has_header
from kvlane.transport.tcp.records import Device, Phase, QueuePair, qp_at

OWN_DESCRIPTORS = 2
"""A list of descriptors begins with an eventfd of the device, and that of the sleeper."""
MAX_DESCRIPTORS = OWN_DESCRIPTORS + 1 + MAX_TCP_QUEUE_PAIRS
ROW_MASK = MAX_TCP_QUEUE_PAIRS - 1
_EVENT_BATCH = 256
_POLLIN = select.POLLIN
_POLLOUT = select.POLLOUT

assert 2 * _EVENT_BATCH <= MAX_DESCRIPTORS


@kernel
def address_of(device: Device, handle: int) -> Address[QueuePair]:
    """Return the address of an open queue pair's record, or NULL."""
    addresses = words_at(device.qps, MAX_TCP_QUEUE_PAIRS)
    address: Address[QueuePair] = Address(addresses[handle & ROW_MASK])
    return address if address != NULL and qp_at(address, 0).handle == handle else NULL


@kernel
def active_at(device: Device, position: int) -> Address[QueuePair]:
    """Return the address of an active queue pair, or NULL if it has been closed."""
    return Address(words_at(device.qps, device.qp_rows)[active_row(device.active, position)])


@kernel
def awaited_events(qp: QueuePair) -> int:
    """Return the events of the socket that would give a queue pair work."""
    if not Phase.AWAITED.value < qp.phase < Phase.ENDED.value:
        return 0
    return (0 if has_header(qp) else _POLLIN) | (0 if qp.is_writable else _POLLOUT)


@kernel
def park(device: Device, qp: QueuePair) -> bool:
    """Have the epoll watch a queue pair; return False if Linux lacks the room for that."""
    qp.seen_events = awaited_events(qp)
    return qp.seen_events == 0 or arm(device.epoll_fd, qp.fd, qp.seen_events, qp.handle)


@kernel
def list_sockets(device: Device, address: Address[int]) -> NDArray[np.int64]:
    """Write a ``struct pollfd`` for each active queue pair and the epoll, after the caller's."""
    count = active_count(device.active)
    check(count <= device.qp_rows <= MAX_TCP_QUEUE_PAIRS)
    descriptors: NDArray[np.int64] = words_at(address + 8 * OWN_DESCRIPTORS, count + 1)
    for position in range(count):
        watch(descriptors, position, -1)
        if active_at(device, position) != NULL:
            qp = qp_at(active_at(device, position), 0)
            if awaited_events(qp) != 0:
                descriptors[position] = qp.fd | awaited_events(qp) << 32
    watch(descriptors, count, device.epoll_fd)
    return descriptors


@kernel
def _note(device: Device, qp: QueuePair, events: int) -> None:
    qp.is_readable |= events & ~_POLLOUT != 0
    qp.is_writable |= events & ~_POLLIN != 0
    activate(device.active, qp.handle & ROW_MASK)


@kernel
def note_events(device: Device) -> bool:
    """Pass the result of polling the device's own list on; return whether a socket was ready."""
    count = active_count(device.active)
    descriptors = words_at(device.descriptors + 8 * OWN_DESCRIPTORS, count + 1)
    is_ready = False
    for position in range(count):
        if descriptors[position] >> 48:
            _note(device, qp_at(active_at(device, position), 0), descriptors[position] >> 48)
            is_ready = True
    if descriptors[count] >> 48:
        for index in range(take_events(device.epoll_fd, device.descriptors, _EVENT_BATCH)):
            handle, events = event_at(device.descriptors, index)
            if address_of(device, handle) != NULL:
                _note(device, qp_at(address_of(device, handle), 0), events)
                is_ready = True
    return is_ready
