"""The set of a table's rows that have work, so that a loop does not visit the idle ones.

Its first word counts the members. Two words follow for each row: a place in the list of members,
and the row's own age, which is 0 unless it is a member.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import Address


class ActiveSet:
    """The memory of a set, which only these kernels reach."""


def new_active_set(rows: int) -> NDArray[np.int64]:
    """Return the memory of an empty set for a table of this length."""
    return np.zeros(1 + 2 * rows, np.int64)


@kernel
def _word(active: Address[ActiveSet], index: int) -> NDArray[np.int64]:
    return words_at(Address(active + 8 * index), 1)  # type: ignore[no-any-return]


@kernel
def active_count(active: Address[ActiveSet]) -> int:
    return int(_word(active, 0)[0])


@kernel
def active_row(active: Address[ActiveSet], position: int) -> int:
    check(0 <= position < active_count(active))
    return int(_word(active, 1 + 2 * position)[0])


@kernel
def activate(active: Address[ActiveSet], row: int) -> None:
    """Append a row unless it is a member, and reset its count of idle turns."""
    check(row >= 0)
    if _word(active, 2 + 2 * row)[0] == 0:
        _word(active, 1 + 2 * active_count(active))[0] = row
        _word(active, 0)[0] += 1
    _word(active, 2 + 2 * row)[0] = 1


@kernel
def count_idle_turn(active: Address[ActiveSet], row: int) -> int:
    """Count a member's turn without work; return the number since its last ``activate``."""
    age = _word(active, 2 + 2 * row)
    check(age[0] > 0)
    age[0] += 1
    return int(age[0] - 1)


@kernel
def deactivate(active: Address[ActiveSet], position: int) -> None:
    """Remove a member. The last one takes its position, so a walk that removes goes backwards."""
    _word(active, 2 + 2 * active_row(active, position))[0] = 0
    _word(active, 1 + 2 * position)[0] = active_row(active, active_count(active) - 1)
    _word(active, 0)[0] -= 1
