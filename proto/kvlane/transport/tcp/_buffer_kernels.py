"""Borrow and return a device's buffers. Each use has a slower way that needs none."""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import MAX_TCP_BUFFERS, TCP_BUFFER_BYTES
from kvlane.transport.tcp.records import Device, QueuePair


@kernel
def borrow(device: Device, qp: QueuePair) -> Address[bytes]:
    """Return a free buffer, or NULL. The first one is never lent: it takes discarded bytes."""
    borrowers = words_at(device.borrowers, MAX_TCP_BUFFERS)
    for row in range(1, MAX_TCP_BUFFERS):
        if borrowers[row] == 0:
            borrowers[row] = qp.handle
            return device.buffers + row * TCP_BUFFER_BYTES
    return NULL


@kernel
def give_back(device: Device, qp: QueuePair, buffer: Address[bytes]) -> None:
    borrowers = words_at(device.borrowers, MAX_TCP_BUFFERS)
    row = (buffer - device.buffers) // TCP_BUFFER_BYTES
    check(0 < row < MAX_TCP_BUFFERS and borrowers[row] == qp.handle)
    borrowers[row] = 0
