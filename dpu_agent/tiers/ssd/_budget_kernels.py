"""The rule of a write budget, which the agent and ``kvlane replay --virtual`` both run.

A block's *kind* follows from the last request that named it. The budget counts how many blocks of
each kind return after they left memory, and ranks the kinds by that. Its credit sets the share of
the ranking that is written. Within a kind the heads of chains go first, as a prefix needs them.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.records import KernelState
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of, field

DAY_S = 86_400
LEAST_KEYS = 1 << 16
"""A budget remembers a key for each slot of its tier, and at least so many."""
_NS_PER_S = 1e9
_KINDS = 256
"""Two bits each for a block's earlier requests and its request's turn, three for the logarithm of
that request's new blocks, and one for a last block. Kind 0 has the blocks that no MATCH named."""
_TURN_UNIT, _NEW_UNIT, _MOST_COUNTED, _MOST_NEW_BITS = 4, 16, 3, 7
_LAST = 128
_PLACES, _TURN_PLACE, _HAS_LEFT = 32, 32, 128
"""An entry's ``facts``: its place in the chain, the turn that brought it, and its leaving."""
_RANKED_EVERY, _HALVED_AT, _PRIOR_BLOCKS = 256, 1 << 20, 32.0
_LEAST_BAND_S, _BAND_PART = 180.0, 0.04
"""The credit between writing no cache and writing all. It grows with the time, up to a day's."""


class Entry:
    """The history of one key. A new key takes the entry of another."""

    tag: int = field("u2")
    kind: int = field("u1")
    facts: int = field("u1")


class Kind:
    """``before`` is the share of the leaving blocks whose kinds rank higher."""

    left: float
    returned: float
    before: float
    share: float


class Budget:
    """The histories of keys, the counts of kinds, and the credit."""

    entries: Address[Entry]
    count: int
    kinds: Address[Kind]
    judged: int
    filled_ns: int
    bytes_per_s: float
    credit_s: float
    age_s: float


ENTRY, _KIND, _STATE = dtype_of(Entry), dtype_of(Kind), dtype_of(Budget)
_state_at, _entry_at, _kind_at = accessor(Budget), accessor(Entry), accessor(Kind)


class BudgetState(KernelState):
    """The memory of a budget that remembers so many keys. With one, it admits blocks at random."""

    def __init__(self, bytes_per_s: float, keys: int, now_ns: int) -> None:
        kinds = np.zeros(_KINDS, _KIND)
        kinds["share"] = 1
        super().__init__(
            _STATE,
            entries=np.zeros(keys, ENTRY),
            count=keys,
            kinds=kinds,
            filled_ns=now_ns,
            bytes_per_s=bytes_per_s,
            credit_s=_LEAST_BAND_S / 2,
        )


@kernel
def _entry_of(state: Budget, key: int) -> Entry:
    return _entry_at(state.entries, (key >> 21) % state.count)


@kernel
def _tag_of(key: int) -> int:
    return (key & 0xFFFF) | 1


@kernel
def _note_use(state: Budget, key: int, request: int, facts: int) -> None:
    """Give a key the kind of a ``request``. A known one keeps the turn of its ``facts``."""
    entry, requests, own = _entry_of(state, key), 0, facts
    if entry.tag == _tag_of(key):
        former = as_int(entry.facts)
        _kind_at(state.kinds, as_int(entry.kind)).returned += (former & _HAS_LEFT) != 0
        requests = min(int(entry.kind) % _TURN_UNIT + 1, _MOST_COUNTED)
        own = facts % _PLACES + int(former) % _HAS_LEFT // _TURN_PLACE * _TURN_PLACE
    check(0 <= request + requests < _KINDS and 0 <= own < _HAS_LEFT)  # no part spills into another
    entry.tag, entry.kind, entry.facts = _tag_of(key), request + requests, own


@kernel
def note_chain(budget: Address[Budget], keys: NDArray[np.int64]) -> None:
    """Note a request's chain, by fingerprints of 62 bits."""
    state, known, turn = _state_at(budget, 0), 0, 0
    for place in range(len(keys) if state.count > 1 else 0):
        if _entry_of(state, keys[place]).tag == _tag_of(keys[place]):
            known = place + 1
    if known:
        last = _entry_of(state, keys[known - 1])
        if known == len(keys) and last.kind >= _LAST and last.facts < _HAS_LEFT:
            return  # an engine asks again while the request waits
        turn = min(int(last.facts) % _HAS_LEFT // _TURN_PLACE + 1, _MOST_COUNTED)
    new_bits = 0
    while (len(keys) - known) >> new_bits and new_bits < _MOST_NEW_BITS:
        new_bits += 1
    for place in range(len(keys) if state.count > 1 else 0):
        request = turn * _TURN_UNIT + new_bits * _NEW_UNIT + _LAST * (place == len(keys) - 1)
        _note_use(state, keys[place], request, place * _PLACES // len(keys) + turn * _TURN_PLACE)


@kernel
def _rank_kinds(state: Budget) -> None:
    """Order the kinds by their returns. A rare kind leans towards the mean of all."""
    left = returned = 0.0
    for number in range(_KINDS):
        left += _kind_at(state.kinds, number).left
        returned += _kind_at(state.kinds, number).returned
    check(left > 0)
    rates = np.empty(_KINDS, np.float64)
    for number in range(_KINDS):
        kind = _kind_at(state.kinds, number)
        rates[number] = (kind.returned + _PRIOR_BLOCKS * returned / left) / (
            kind.left + _PRIOR_BLOCKS
        )
    for number in range(_KINDS):
        kind, before, equal = _kind_at(state.kinds, number), 0.0, 0.0
        for other in range(_KINDS):
            blocks = _kind_at(state.kinds, other).left
            before += blocks * (rates[other] > rates[number])
            equal += blocks * (rates[other] == rates[number])
        kind.before, kind.share = before / left, equal / left
    for number in range(_KINDS if left >= _HALVED_AT else 0):
        _kind_at(state.kinds, number).left /= 2
        _kind_at(state.kinds, number).returned /= 2


@kernel
def written_share(budget: Address[Budget], now_ns: int) -> float:
    """Add the credit up to now, and return the share of the cache that may be written."""
    state = _state_at(budget, 0)
    passed_s = max(now_ns - state.filled_ns, 0) / _NS_PER_S
    state.filled_ns = max(now_ns, state.filled_ns)
    state.age_s += passed_s
    state.credit_s = min(state.credit_s + passed_s, DAY_S)
    band_s = min(max(_BAND_PART * state.age_s, _LEAST_BAND_S), DAY_S)
    return float(0.5 + state.credit_s / band_s)


@kernel
def charge(budget: Address[Budget], nbytes: int) -> None:
    """Take written bytes from the credit. A debt ends at the budget of a day."""
    state = _state_at(budget, 0)
    check(state.bytes_per_s > 0 and -DAY_S <= state.credit_s <= DAY_S)
    state.credit_s = max(state.credit_s - nbytes / state.bytes_per_s, -DAY_S)


@kernel
def rank_of(budget: Address[Budget], key: int) -> float:
    """Note that a block leaves memory, and return the share of such blocks that rank higher."""
    state = _state_at(budget, 0)
    entry, chance = _entry_of(state, key), (key >> 16) % _PLACES
    if entry.tag != _tag_of(key):
        entry.tag, entry.kind, entry.facts = _tag_of(key), 0, chance
    elif entry.facts >= _HAS_LEFT:  # it was stored again without a MATCH
        _note_use(state, key, 0, chance)
    entry.facts |= _HAS_LEFT
    kind = _kind_at(state.kinds, as_int(entry.kind))
    kind.left += 1
    state.judged += 1
    if state.judged % _RANKED_EVERY == 0:
        _rank_kinds(state)
    return float(kind.before + kind.share * (int(entry.facts) % _PLACES + 0.5) / _PLACES)


@kernel
def ranks_of(budget: Address[Budget], keys: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return ``rank_of`` each key."""
    ranks = np.empty(len(keys), np.float64)
    for row in range(len(keys)):
        ranks[row] = rank_of(budget, keys[row])
    return ranks
