"""A location names an entry: its segment's incarnation and its ordinal, in one unique int64."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

ORDINAL_BITS = 24
MAX_ORDINAL = (1 << ORDINAL_BITS) - 1
NOWHERE = 0
"""No location. Incarnations start at 1."""


def location_of(incarnation: int, ordinal: int) -> int:
    """Pack an incarnation and an ordinal into a location."""
    return incarnation << ORDINAL_BITS | ordinal


def incarnation_of[Locations: (int, NDArray[np.int64])](location: Locations) -> Locations:
    """Return the incarnation of the location's segment."""
    return location >> ORDINAL_BITS


def ordinal_of[Locations: (int, NDArray[np.int64])](location: Locations) -> Locations:
    """Return the entry's number within its segment."""
    return location & MAX_ORDINAL
