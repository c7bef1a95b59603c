"""The plan of a lookup: which keys' homes to ask, and which holders for the keys in between.

A turn asks the homes of a few samples, and then their holders. The keys of a prompt mostly lie
together, so the first turn finds most of them, and the second one the end.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.limits import KEYS_PER_QUESTION
from kvlane.kernels.jit import as_int, kernel

Words = NDArray[np.int64]
UNRELATED, CHAIN, PREFIX = range(3)
"""The kinds of lookups: any keys, all of a chain, or a chain up to its first miss."""
UNKNOWN, CHOSEN, SAMPLED, FOUND, MISSING, HERE = range(6)
"""The states of a key. A home's answer turns CHOSEN into SAMPLED or MISSING, and a holder's turns
UNKNOWN into FOUND."""
_SAMPLES = np.array([4, 1, 4, 32])
_FEW_QUESTIONS = 12
"""Up to so many datagrams cost less than a further round trip."""


@kernel
def _end_of(states: Words, kind: int) -> int:
    for i in range(len(states) if kind == PREFIX else 0):
        if states[i] == MISSING:
            return i
    return len(states)


@kernel
def choose_samples(states: Words, kind: int, turn: int, homes: int) -> int:
    """Mark the keys whose homes are asked in this turn as CHOSEN; return their number."""
    end, unknown = _end_of(states, kind), 0
    for i in range(end):
        unknown += int(states[i] == UNKNOWN)
    turns = len(_SAMPLES) if kind == PREFIX else int(kind == CHAIN)
    is_cheap = min(unknown, homes) + unknown // KEYS_PER_QUESTION <= _FEW_QUESTIONS
    is_last = turn >= turns or (turn == 0 and is_cheap)
    count = unknown if is_last else min(int(_SAMPLES[turn]), unknown)
    passed = chosen = 0
    for i in range(end):
        if states[i] == UNKNOWN:
            if chosen < count and passed == chosen * (unknown - 1) // max(count - 1, 1):
                states[i] = CHOSEN
                chosen += 1
            passed += 1
    return chosen


@kernel
def choose_holders(states: Words, kind: int, holders: Words, targets: Words) -> int:
    """Give unknown keys the holder of a sample as their target, else 0; return their number.

    A member that has a block mostly has those before it, so the following sample goes first.
    """
    end, count, holder = _end_of(states, kind), 0, as_int(0)
    for i in range(len(states) - 1, -1, -1):
        if states[i] in (SAMPLED, MISSING):
            holder = holders[i] if states[i] == SAMPLED and i < end else as_int(0)
        targets[i] = holder if states[i] == UNKNOWN else 0
    holder = as_int(0)
    for i in range(len(states)):
        if states[i] == SAMPLED:
            holder, states[i] = holders[i], FOUND
        elif states[i] == UNKNOWN and targets[i] == 0 and i < end:
            targets[i] = holder
        count += int(targets[i] != 0)
    return count
