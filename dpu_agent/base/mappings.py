"""The removal of many keys from a dictionary, without a step of the interpreter for each."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import repeat
from typing import Any


def remove_keys[Key](mapping: dict[Key, Any], keys: Iterable[Key]) -> None:
    """Remove those of the keys that the dictionary has."""
    deque(map(mapping.pop, keys, repeat(None)), maxlen=0)
