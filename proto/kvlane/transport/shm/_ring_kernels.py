"""The ring of a channel: fragments of messages from one process to another.

A position counts bytes since the channel was made. The sender keeps its tail and the receiver
its head in private memory, and publishes a copy; the other side's copy is checked on reading.
"""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.atomics import load_acquire, store_release
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import Address
from kvlane.transport.shm import layout

_MASK = layout.RING_BYTES - 1
BROKEN = -1


@kernel
def footprint(nbytes: int) -> int:
    """Return a fragment's size in the ring, rounded up so that no header wraps around."""
    units = (nbytes + layout.RING_HEADER_BYTES - 1) // layout.RING_HEADER_BYTES
    return (1 + units) * layout.RING_HEADER_BYTES


@kernel
def has_space(channel: Address[bytes], tail: int, nbytes: int) -> bool:
    """Whether a fragment fits at ``tail``. An invalid head counts as a full ring."""
    used = tail - load_acquire(channel + layout.CHANNEL_HEAD)
    return bool(0 <= used <= layout.RING_BYTES - footprint(nbytes))


@kernel
def taken(channel: Address[bytes], known: int, tail: int) -> int:
    """Return the receiver's head, or ``BROKEN`` if it is outside ``known`` to ``tail``."""
    check(known <= tail)
    head = load_acquire(channel + layout.CHANNEL_HEAD)
    return int(head) if known <= head <= tail else BROKEN


@kernel
def content(channel: Address[bytes], head: int, nbytes: int) -> tuple[Address[bytes], int]:
    """Return the address of a fragment's bytes, and their count before the ring wraps."""
    check(head % layout.RING_HEADER_BYTES == 0 and 0 <= nbytes <= layout.FRAGMENT_BYTES)
    start = (head + layout.RING_HEADER_BYTES) & _MASK
    return channel + layout.CHANNEL_RING + start, min(nbytes, layout.RING_BYTES - start)


@kernel
def put(
    channel: Address[bytes],
    tail: int,
    header: tuple[int, int, int],
    source: Address[bytes],
    nbytes: int,
) -> int:
    """Append and publish a fragment that fits; return the new tail."""
    target, first = begin(channel, tail, header, nbytes)
    copy(target, source, first)
    copy(channel + layout.CHANNEL_RING, source + first, nbytes - first)
    return publish(channel, tail, nbytes)


@kernel
def begin(
    channel: Address[bytes], tail: int, header: tuple[int, int, int], nbytes: int
) -> tuple[Address[bytes], int]:
    """Write a fragment's ``header`` (kind, message length, immediate); return its ``content``."""
    at = channel + layout.CHANNEL_RING + (tail & _MASK)
    store_release(at, header[0])
    store_release(at + 8, header[1])
    store_release(at + 16, nbytes)
    store_release(at + 24, header[2])
    return content(channel, tail, nbytes)


@kernel
def publish(channel: Address[bytes], tail: int, nbytes: int) -> int:
    """Make the begun fragment visible to the receiver; return the new tail."""
    check(tail % layout.RING_HEADER_BYTES == 0 and 0 <= nbytes <= layout.FRAGMENT_BYTES)
    end = tail + footprint(nbytes)
    store_release(channel + layout.CHANNEL_TAIL, end)
    return end


@kernel
def available(channel: Address[bytes], head: int) -> int:
    """Return the number of unread bytes, or ``BROKEN`` if the sender's tail is invalid."""
    count = load_acquire(channel + layout.CHANNEL_TAIL) - head
    if 0 <= count <= layout.RING_BYTES and count % layout.RING_HEADER_BYTES == 0:
        return int(count)
    return BROKEN


@kernel
def header_word(channel: Address[bytes], head: int, index: int) -> int:
    """A word of the fragment's header: kind, message length, fragment length, immediate data."""
    check(head % layout.RING_HEADER_BYTES == 0 and 0 <= 8 * index < layout.RING_HEADER_BYTES)
    return int(load_acquire(channel + layout.CHANNEL_RING + (head & _MASK) + 8 * index))


@kernel
def take(channel: Address[bytes], head: int, target: Address[bytes], nbytes: int) -> int:
    """Copy out and free a fragment whose length was checked; return the new head."""
    source, first = content(channel, head, nbytes)
    copy(target, source, first)
    copy(target + first, channel + layout.CHANNEL_RING, nbytes - first)
    return skip(channel, head, nbytes)


@kernel
def skip(channel: Address[bytes], head: int, nbytes: int) -> int:
    """Free a fragment; return the new head."""
    check(0 <= nbytes <= layout.FRAGMENT_BYTES)  # the caller has validated the peer's word
    end = head + footprint(nbytes)
    store_release(channel + layout.CHANNEL_HEAD, end)
    return end
