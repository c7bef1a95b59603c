"""The index: an open-addressing hash table from a 32-byte key to a slot number.

Linear probing over 4-byte entries that hold ``tag << slot_bits | slot + 1``, 0 when empty.
The tag spares most looks at a key, but only the comparison of all 32 bytes decides. Removal
shifts later entries back, so there are no tombstones and the table never wears out. It needs
their home buckets, whose low bits are in the tags, because each key would be a cache miss.

A host may send any bytes as a key, so the hash is drawn by secrets from a family with a
proof. The 16 words of a key are summed with secret factors modulo the prime 2^31 - 1
(words are below the prime: two keys collide with probability 2^-31), and the sum goes
through a secret polynomial of degree 4. A 5-independent function keeps the expected number
of probes constant (Pagh, Pagh, Ruzic, "Linear probing with constant independence", 2009).
No product exceeds 62 bits, so that the same arithmetic runs interpreted.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import CHECKS, as_int, by_reference, check, kernel
from kvlane.kernels.native.atomics import prefetch
from kvlane.kernels.native.rawmem import array_accessor
from kvlane.kernels.native.records import Address
from kvlane.limits import KEY_BYTES

PRIME = (1 << 31) - 1
KEY_WORDS = 4
"""Keys are stored and compared as this many 64-bit words."""
_SUM_TERMS = 16
_POLYNOMIAL_TERMS = 5
_ENTRY_BYTES = 4
SECRETS = _SUM_TERMS + _POLYNOMIAL_TERMS
_pieces_at = array_accessor(np.dtype(np.uint16))

KeyWords = NDArray[np.int64]
"""Shape (n, 4), C-contiguous: 32-byte keys."""


@by_reference
class IndexArrays(NamedTuple):
    """The arrays of one index."""

    entries: NDArray[np.uint32]
    """Shape (buckets,); more buckets than slots, so that every probe sequence ends."""
    keys: KeyWords
    """Shape (capacity, 4): the key in each slot, valid while an entry names the slot."""
    secrets: NDArray[np.int64]
    """Shape (SECRETS,), each below PRIME."""
    slot_bits: int
    """Bits of an entry that hold ``slot + 1``."""


@kernel
def _folded(value: int) -> int:
    """Reduce ``value`` (0 to 2^62) modulo the prime; the result may equal the prime. 2^31 is 1
    modulo this prime, so the high bits are added. A division takes twice as long."""
    once = (value & PRIME) + (value >> 31)
    return (once & PRIME) + (once >> 31)


@kernel
def _sum_of(secrets: NDArray[np.int64], pieces: NDArray[np.uint16], first: int) -> int:
    """Sum the 16 words of the key at position ``first``, each times its secret factor."""
    total = as_int(0)
    for term in range(_SUM_TERMS):
        total += secrets[term] * as_int(pieces[first + term])
    return int(total)


@kernel
def _through_polynomial(secrets: NDArray[np.int64], total: int) -> int:
    """Turn a key's sum into its hash."""
    point = _folded(total)
    result: int = secrets[_SUM_TERMS]
    for term in range(_SUM_TERMS + 1, SECRETS):
        result = _folded(result * point + secrets[term])
    return result - PRIME if result >= PRIME else result


@kernel
def hash_key(secrets: NDArray[np.int64], keys: KeyWords, row: int) -> int:
    """The hash of ``keys[row]``, 0 to 2^31 - 2."""
    check(0 <= row < len(keys))
    pieces = _pieces_at(Address(keys.ctypes.data) + KEY_BYTES * row, _SUM_TERMS)
    return int(_through_polynomial(secrets, _sum_of(secrets, pieces, 0)))


@kernel
def identity_of(secrets: NDArray[np.int64], keys: KeyWords, row: int) -> int:
    """Return a 62-bit fingerprint of ``keys[row]``: its hash, then the low bits of its sum.

    The sum is not reduced, so it adds to what the hash tells. Two random keys collide with a
    probability of about 2^-48, and any two that hosts choose with about 2^-31 at most.
    """
    check(0 <= row < len(keys))
    pieces = _pieces_at(Address(keys.ctypes.data) + KEY_BYTES * row, _SUM_TERMS)
    total = _sum_of(secrets, pieces, 0)
    return int(_through_polynomial(secrets, total) << 31 | total & PRIME)


@kernel
def hash_all(secrets: NDArray[np.int64], keys: KeyWords) -> NDArray[np.int64]:
    """Hash all keys. There are two loops so that the compiler can vectorise them."""
    pieces = _pieces_at(Address(keys.ctypes.data), _SUM_TERMS * len(keys))
    hashes = np.empty(len(keys), np.int64)
    for row in range(len(keys)):
        hashes[row] = _sum_of(secrets, pieces, _SUM_TERMS * row)
    for row in range(len(keys)):
        hashes[row] = _through_polynomial(secrets, hashes[row])
    return hashes


@kernel
def home_of(hashed: int, buckets: int) -> int:
    """The bucket where the search for a hash begins."""
    return (hashed * buckets) >> 31


@kernel
def _home_mask(index: IndexArrays) -> int:
    """The lower half of a tag's bits."""
    return (1 << (32 - index.slot_bits) // 2) - 1


@kernel
def _tag_of(index: IndexArrays, hashed: int) -> int:
    """The low bits of the home bucket, below bits of the hash that have not chosen it."""
    mask = _home_mask(index)
    home = home_of(hashed, len(index.entries))
    return (hashed * (mask + 1) | home & mask) & ((1 << (32 - index.slot_bits)) - 1)


@kernel
def find(index: IndexArrays, keys: KeyWords, row: int) -> int:
    """The slot of ``keys[row]``, or -1."""
    return find_hashed(index, keys, row, hash_key(index.secrets, keys, row))


@kernel
def find_hashed(index: IndexArrays, keys: KeyWords, row: int, hashed: int) -> int:
    """``find`` for a key whose hash is known."""
    buckets = len(index.entries)
    slot_mask = (1 << index.slot_bits) - 1
    tag = _tag_of(index, hashed)
    bucket = home_of(hashed, buckets)
    while True:
        entry = as_int(index.entries[bucket])
        if entry == 0:
            return -1
        slot: int = (entry & slot_mask) - 1
        check(0 <= slot < len(index.keys))
        if entry >> index.slot_bits == tag and _is_key(index, slot, keys, row):
            return slot
        bucket = bucket + 1 if bucket + 1 < buckets else 0


@kernel
def find_identity(index: IndexArrays, identity: int, ignored_bits: int) -> int:
    """The slot of a key with this ``identity_of``, but for some of its low 31 bits, or -1."""
    buckets = len(index.entries)
    tag = _tag_of(index, identity >> 31)
    bucket = home_of(identity >> 31, buckets)
    while index.entries[bucket] != 0:
        entry = as_int(index.entries[bucket])
        if entry >> index.slot_bits == tag:
            slot: int = (entry & ((1 << index.slot_bits) - 1)) - 1
            if (identity_of(index.secrets, index.keys, slot) ^ identity) & ~ignored_bits == 0:
                return slot
        bucket = bucket + 1 if bucket + 1 < buckets else 0
    return -1


@kernel
def _is_key(index: IndexArrays, slot: int, keys: KeyWords, row: int) -> bool:
    """Compare a slot's key with ``keys[row]``, without a branch for each word."""
    difference = as_int(0)
    for word in range(KEY_WORDS):
        difference |= index.keys[slot, word] ^ keys[row, word]
    return bool(difference == 0)


@kernel
def find_all(index: IndexArrays, keys: KeyWords) -> NDArray[np.int64]:
    """Return the slot of each key, or -1.

    In a large index each look-up misses the CPU cache twice: for the entry, then for the key.
    Prefetching overlaps the misses of many keys.
    """
    hashes = hash_all(index.secrets, keys)
    entries: Address[np.uint32] = Address(index.entries.ctypes.data)
    for row in range(len(keys)):
        prefetch(entries + _ENTRY_BYTES * home_of(hashes[row], len(index.entries)))
    for row in range(len(keys)):
        _prefetch_key(index, hashes[row])
    for row in range(len(keys)):
        hashes[row] = find_hashed(index, keys, row, hashes[row])
    return hashes


@kernel
def _prefetch_key(index: IndexArrays, hashed: int) -> None:
    """Load the key of the hash's first bucket into the CPU cache, if the tag matches."""
    entry = as_int(index.entries[home_of(hashed, len(index.entries))])
    if entry != 0 and entry >> index.slot_bits == _tag_of(index, hashed):
        slot = (entry & ((1 << index.slot_bits) - 1)) - 1
        prefetch(Address(index.keys.ctypes.data) + KEY_BYTES * slot)


@kernel
def insert(index: IndexArrays, keys: KeyWords, row: int, slot: int) -> None:
    """Map ``keys[row]`` to ``slot``. Neither may be in the index yet."""
    check(0 <= slot < len(index.keys))
    if CHECKS:
        check(find(index, keys, row) < 0)
    buckets = len(index.entries)
    hashed = hash_key(index.secrets, keys, row)
    bucket = home_of(hashed, buckets)
    while index.entries[bucket] != 0:
        bucket = bucket + 1 if bucket + 1 < buckets else 0
    for word in range(KEY_WORDS):
        index.keys[slot, word] = keys[row, word]
    index.entries[bucket] = _tag_of(index, hashed) << index.slot_bits | (slot + 1)


@kernel
def _distance_from_home(index: IndexArrays, bucket: int, run_start: int) -> int:
    """The buckets between an entry's home and its place. No home lies before ``run_start``."""
    entry = as_int(index.entries[bucket])
    if 0 <= bucket - run_start <= _home_mask(index):
        return int((bucket - (entry >> index.slot_bits)) & _home_mask(index))
    hashed = hash_key(index.secrets, index.keys, (entry & ((1 << index.slot_bits) - 1)) - 1)
    return (bucket - home_of(hashed, len(index.entries))) % len(index.entries)


@kernel
def remove(index: IndexArrays, slot: int) -> None:
    """Remove the key of ``slot``, which must be in the index."""
    buckets = len(index.entries)
    slot_mask = (1 << index.slot_bits) - 1
    hole = run_start = home_of(hash_key(index.secrets, index.keys, slot), buckets)
    while index.entries[run_start - 1] != 0:
        run_start = run_start - 1 if run_start > 0 else buckets - 1
    while as_int(index.entries[hole]) & slot_mask != slot + 1:
        check(index.entries[hole] != 0)  # the slot is in the index
        hole = hole + 1 if hole + 1 < buckets else 0
    bucket = hole
    while True:
        bucket = bucket + 1 if bucket + 1 < buckets else 0
        entry = as_int(index.entries[bucket])
        if entry == 0:
            break
        # Move the entry into the hole, unless its probe sequence starts after the hole.
        if _distance_from_home(index, bucket, run_start) >= (bucket - hole) % buckets:
            index.entries[hole] = entry
            hole = bucket
    index.entries[hole] = 0
