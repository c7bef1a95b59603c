"""Write commands' keys into a lane's rings, and take them out in another thread."""

from __future__ import annotations

import numpy as np

from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.data import _capsule_kernels as capsules
from dpu_agent.data.counting import Words
from dpu_agent.data.sampling.rings import (
    CUSTOMER_BITS,
    CUSTOMER_MASK,
    EVENT_BITS,
    EVENT_WORDS,
    HEAD_AT,
    LOOKUP_WORDS,
    RANK_BITS,
    RANKS,
    Event,
    Ring,
    ring_at,
)
from dpu_agent.data.state import Command, Connection
from kvlane.capsule import CommandStatus, KeyStatus, Opcode
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.atomics import load_acquire, store_release
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import Address

_OK, _NOT_FOUND = int(KeyStatus.OK), int(KeyStatus.NOT_FOUND)
_STORED = (_OK, int(KeyStatus.EXISTS), int(KeyStatus.NOT_PERSISTENT))
_NO_EVENT = -1
# No product or sum exceeds 63 bits, so that the same arithmetic runs interpreted.
_GOLDEN = 0x61C88647
_FACTORS = (0x3C6EF373, 0x510E527F, 0x6A09E667, 0x5BE0CD19)
_FOLDED_BITS = 29


@kernel
def _rank_of(keys: KeyWords, row: int) -> int:
    """This runs for every key, so it reads only two words."""
    word = keys[row, 0] ^ keys[row, 3] >> 1
    return int(((word ^ word >> 31) & (RANKS - 1)) * _GOLDEN & (RANKS - 1))


@kernel
def _fingerprint_of(keys: KeyWords, row: int) -> int:
    total = as_int(0)
    for column in range(capsules.KEY_WORDS):
        word = keys[row, column]
        folded = word ^ word >> _FOLDED_BITS ^ word >> 2 * _FOLDED_BITS
        total += (folded & ((1 << _FOLDED_BITS) - 1)) * _FACTORS[column]
    return int(((total ^ total >> 31) & 0x7FFFFFFF) << RANK_BITS | _rank_of(keys, row))


@kernel
def fingerprints_of(keys: KeyWords) -> Words:
    """Return the fingerprint of each key."""
    found = np.empty(len(keys), np.int64)
    for row in range(len(keys)):
        found[row] = _fingerprint_of(keys, row)
    return found


@kernel
def _event_of(command: Command, row: int) -> int:
    """Return the last word of a key's entry in the sample, or ``_NO_EVENT``."""
    if command.opcode == Opcode.MATCH.value:
        if not capsules.is_counted_match(command):
            return Event.REFRESHED.value if row < command.matched else _NO_EVENT
        return Event.LOOKUP_HIT.value if row < command.matched else Event.LOOKUP_MISS.value
    if command.opcode == Opcode.EXIST.value:
        is_found = capsules.statuses_of(command)[row] == _OK
        return Event.LOOKUP_HIT.value if is_found else Event.LOOKUP_MISS.value
    if command.opcode == Opcode.DELETE.value:
        return Event.DELETED.value
    if command.status == CommandStatus.OVER_QUOTA.value:  # a STORE without results
        return Event.NOT_ADMITTED.value
    result = capsules.results_of(command)[row]
    status = as_int(result.status)
    if command.opcode == Opcode.RETRIEVE.value:
        return Event.RETRIEVE_MISS.value if status == _NOT_FOUND else Event.RETRIEVE_HIT.value
    if status in _STORED:
        return int(as_int(result.length) << EVENT_BITS | Event.STORED.value)
    return _NO_EVENT if status == KeyStatus.ABORTED.value else Event.NOT_ADMITTED.value


@kernel
def sample_command(address: Address[Ring], owner: int, command: Command, now: int) -> None:
    """Write an event for each sampled key of an answered command."""
    if command.opcode == Opcode.OFFLOAD.value or command.part_offset > 0:
        return
    ring, keys = ring_at(address, 0), capsules.keys_of(command)
    tail, mask, threshold = ring.tail, ring.mask, ring.threshold
    check(mask & (mask + 1) == 0 and tail % EVENT_WORDS == 0)
    first = int(command.is_check != 0)
    for row in range(first, len(keys)):
        if _rank_of(keys, row) >= threshold:
            continue
        if tail + EVENT_WORDS - load_acquire(address + HEAD_AT) > mask:
            ring.lost += 1
            return
        words, event = words_at(ring.words, mask + 1), _event_of(command, row)
        if event != _NO_EVENT:
            words[tail & mask] = now
            words[(tail + 1) & mask] = _fingerprint_of(keys, row)
            words[(tail + 2) & mask] = event
            customer = (keys[row, 1] ^ keys[row, 3]) & CUSTOMER_MASK  # see ``kvlane.customers``
            words[(tail + 3) & mask] = as_int(owner) << CUSTOMER_BITS | customer
            tail += EVENT_WORDS
    if command.opcode == Opcode.RETRIEVE.value:
        ring.requested += len(keys)
    elif command.opcode in (Opcode.MATCH.value, Opcode.EXIST.value):
        ring.looked_up += (len(keys) - first) * capsules.is_counted_match(command)
    if CHECKS:
        check(0 <= tail - load_acquire(address + HEAD_AT) <= mask)  # no unread word is overwritten
    store_release(address, tail)


@kernel
def record_lookup(
    address: Address[Ring], connection: Connection, opcode: int, keys: KeyWords, now: int
) -> None:
    """Write a lookup with all its keys."""
    ring = ring_at(address, 0)
    tail, mask = ring.tail, ring.mask
    check(mask & (mask + 1) == 0)
    if tail + LOOKUP_WORDS + len(keys) - load_acquire(address + HEAD_AT) > mask:
        ring.lost += 1
        return
    words = words_at(ring.words, mask + 1)
    words[tail & mask] = ~len(keys)
    words[(tail + 1) & mask] = now
    words[(tail + 2) & mask] = connection.session
    words[(tail + 3) & mask] = connection.owner
    words[(tail + 4) & mask] = opcode
    tail += LOOKUP_WORDS
    for row in range(len(keys)):
        words[(tail + row) & mask] = _fingerprint_of(keys, row)
    if CHECKS:
        check(0 <= tail + len(keys) - load_acquire(address + HEAD_AT) <= mask)
    store_release(address, tail + len(keys))


@kernel
def take_words(address: Address[Ring]) -> Words:
    """Remove and return all words of a ring. One thread at a time may call."""
    ring, tail = ring_at(address, 0), load_acquire(address)
    words, head, mask = words_at(ring.words, ring.mask + 1), ring.head, ring.mask
    check(0 <= tail - head <= mask)
    taken = np.empty(tail - head, np.int64)
    for at in range(len(taken)):
        taken[at] = words[(head + at) & mask]
    store_release(address + HEAD_AT, tail)
    return taken
