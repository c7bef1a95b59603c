"""The queue of guesses with its rate, from which lanes, the tier thread and the planner take.

A kernel that takes the queue's address locks it. The caller of one that takes its record does.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import GATE_WORDS, Gate, enter, leave
from dpu_agent.cache._index_kernels import KEY_WORDS, SECRETS, KeyWords, hash_key
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import accessor, copy_elements, words_at
from kvlane.kernels.native.records import Address, dtype_of

GUESSES = 4096
LIFE_NS = 5_000_000_000
"""A guess that has waited longer is skipped."""
_NS_PER_S = 1_000_000_000
_ALL_BYTES = 1 << 62


class Guess:
    """``previous`` is the number of the guess before it in its hash bucket."""

    at: int
    previous: int


class Queue:
    """Guesses are numbered from 1, and lie in a ring. The rate is a token bucket of one second."""

    gate: Address[Gate]
    guesses: Address[Guess]
    keys: Address[int]  # KEY_WORDS for each guess
    buckets: Address[int]  # the number of the last guess of each hash
    secrets: Address[int]
    head: int
    tail: int
    skipped: int
    filled_at: int
    opens_in_ns: int
    bytes_per_s: float
    earned_bytes: float


GUESS, QUEUE = dtype_of(Guess), dtype_of(Queue)
queue_at, _guess_at = accessor(Queue), accessor(Guess)


class GuessQueue:
    """The memory of a queue. Any thread may use ``address`` while this object lives."""

    def __init__(self, bytes_per_s: int, secrets: NDArray[np.int64]) -> None:
        """A rate of 0 is no limit. ``secrets`` are those of an index, and key the hash."""
        self._arrays = {
            "gate": np.zeros(GATE_WORDS, np.int64),
            "guesses": np.zeros(GUESSES, GUESS),
            "keys": np.zeros((GUESSES, KEY_WORDS), np.int64),
            "buckets": np.zeros(GUESSES, np.int64),
            "secrets": secrets,
        }
        self._record = np.zeros(1, QUEUE)
        for field, array in self._arrays.items():
            self._record[field] = array.ctypes.data
        self._record["head"] = self._record["tail"] = 1
        self._record["bytes_per_s"] = self._record["earned_bytes"] = bytes_per_s
        self.address: Address[Queue] = Address(self._record.ctypes.data)

    def count(self, name: str) -> int:
        """Return one of the integers of ``QUEUE``."""
        return int(self._record[name][0])

    @property
    def is_empty(self) -> bool:
        """Whether no guess waits."""
        return self.count("head") == self.count("tail")


@kernel
def key_of(queue: Queue, number: int) -> NDArray[np.int64]:
    """Return the words of a guess's key."""
    check(0 < queue.head <= number <= queue.tail)
    key: NDArray[np.int64] = words_at(queue.keys + number % GUESSES * KEY_WORDS * 8, KEY_WORDS)
    return key


@kernel
def _link_if_new(queue: Queue, keys: KeyWords, row: int) -> bool:
    """Put the next guess into its key's hash bucket; return False if that key waits there."""
    buckets = words_at(queue.buckets, GUESSES)
    bucket = hash_key(words_at(queue.secrets, SECRETS), keys, row) % GUESSES
    number = buckets[bucket]
    while number >= queue.head:
        # A bucket leads to ever older guesses, so the search ends.
        check(_guess_at(queue.guesses, number % GUESSES).previous < number < queue.tail)
        key, differences = key_of(queue, number), 0
        for word in range(KEY_WORDS):
            differences |= key[word] ^ keys[row, word]
        if differences == 0:
            return False
        number = _guess_at(queue.guesses, number % GUESSES).previous
    _guess_at(queue.guesses, queue.tail % GUESSES).previous = buckets[bucket]
    buckets[bucket] = queue.tail
    return True


@kernel
def add_guesses(address: Address[Queue], keys: KeyWords, now: int, may_repeat: bool) -> None:
    """Queue blocks; a full queue skips them. ``may_repeat`` spares the search for each key."""
    check(keys.shape[1] == KEY_WORDS)
    queue = queue_at(address, 0)
    enter(queue.gate)
    for row in range(len(keys)):
        check(0 <= queue.tail - queue.head <= GUESSES)
        if queue.tail - queue.head == GUESSES:
            queue.skipped += len(keys) - row
            break
        if may_repeat or _link_if_new(queue, keys, row):
            _guess_at(queue.guesses, queue.tail % GUESSES).at = now
            copy_elements(key_of(queue, queue.tail), keys[row])
            queue.tail += 1
    leave(queue.gate)


@kernel
def skip_stale(queue: Queue, now: int) -> int:
    """Drop the guesses that have waited too long; return how many are left."""
    check(0 <= queue.tail - queue.head <= GUESSES)
    while queue.head < queue.tail:
        if now - _guess_at(queue.guesses, queue.head % GUESSES).at <= LIFE_NS:
            break
        queue.head += 1
        queue.skipped += 1
    return int(queue.tail - queue.head)


@kernel
def refill(queue: Queue, now: int) -> int:
    """Return the bytes that the rate allows now, and set ``opens_in_ns``."""
    rate = queue.bytes_per_s
    if rate == 0:
        return _ALL_BYTES
    gained_bytes = rate * float(now - queue.filled_at) / _NS_PER_S
    earned_bytes = min(queue.earned_bytes + gained_bytes, rate)
    queue.earned_bytes, queue.filled_at = earned_bytes, now
    queue.opens_in_ns = 0 if earned_bytes > 0 else int(-earned_bytes / rate * _NS_PER_S) + 1
    return int(np.ceil(min(earned_bytes, _ALL_BYTES)))


@kernel
def take_guess(address: Address[Queue], key: NDArray[np.int64], now: int) -> bool:
    """Move the oldest fresh guess into ``key``; return False without one, or in debt."""
    check(len(key) == KEY_WORDS)
    queue = queue_at(address, 0)
    enter(queue.gate)
    is_taken = queue.head < queue.tail and refill(queue, now) > 0 and skip_stale(queue, now) > 0
    if is_taken:
        copy_elements(key, key_of(queue, queue.head))
        queue.head += 1
    leave(queue.gate)
    return bool(is_taken)


@kernel
def charge(address: Address[Queue], nbytes: int) -> None:
    """Charge the bytes of a taken guess to the rate."""
    check(nbytes >= 0)
    queue = queue_at(address, 0)
    enter(queue.gate)
    queue.earned_bytes -= nbytes
    leave(queue.gate)
