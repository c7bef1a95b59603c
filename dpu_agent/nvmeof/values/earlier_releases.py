"""Recognises overwritten NVMe values in the backups of earlier releases.

These record no namespaces, so only the form of the keys is left: the places of a key share three
words and differ in the last, and AES and BLAKE2 make all of that look random.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.key_set import KeySet
from dpu_agent.cache.cursor import pieces
from dpu_agent.cache.store import BlockStore
from dpu_agent.cluster.protocol.deletions.value_marks import PLACE_COUNT
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask, key_rows
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES

_WORD_BYTES, _SHARED_BYTES = 8, 24
_SHARED = np.dtype(f"S{_SHARED_BYTES}")
_IS_SHARED = np.arange(KEY_BYTES) < _SHARED_BYTES
_MOST_ZEROS_IN_WORD, _HIGHEST_ASCII = 4, 0x7F


def find_overwritten(
    batches: Iterable[KeyArray], stores: Sequence[BlockStore], advance: Advance
) -> KeySet:
    """Among absent keys, return those whose NVMe key seems to have another place in the stores."""
    found, absent = KeySet(), _candidates(batches, stores, advance)
    if not len(absent):
        return found
    shared, groups, sizes = np.unique(_shared_part(absent), return_inverse=True, return_counts=True)
    present_words = np.zeros((len(shared), _WORD_BYTES), np.uint8)
    has_present = np.zeros(len(shared), np.bool_)
    for piece in pieces(stores):
        theirs = _shared_part(piece.keys)
        nearest = shared.searchsorted(theirs) % len(shared)
        matches = shared[nearest] == theirs
        present_words[nearest[matches]] = piece.keys[matches, _SHARED_BYTES:]
        has_present[nearest[matches]] = True
        np.add.at(sizes, nearest[matches], 1)
        advance(0, 0)
    most_places = PLACE_COUNT * len(stores)  # a block that is demoted meanwhile comes again
    rows = np.flatnonzero((has_present & (sizes <= most_places))[groups])
    differences = absent[rows]
    differences[:, _SHARED_BYTES:] ^= present_words[groups[rows]]
    found.add(absent[rows[_look_random(differences)]])
    return found


def _candidates(
    batches: Iterable[KeyArray], stores: Sequence[BlockStore], advance: Advance
) -> KeyArray:
    """Return the keys that begin as a present one does. This takes 8 bytes for a present block."""
    present = KeySet()
    for piece in pieces(stores, once=False):
        present.add(piece.keys * _IS_SHARED)
        advance(0, 0)
    return np.concatenate(
        [key_rows([]), *(keys[present.has(keys * _IS_SHARED)] for keys in batches)]
    )


def _shared_part(keys: KeyArray) -> NDArray[np.bytes_]:
    return np.ascontiguousarray(keys[:, :_SHARED_BYTES]).view(_SHARED).ravel()


def _look_random(keys: KeyArray) -> Mask:
    """Padding, counters and text fail this test. Random bytes fail it once in 2^31 times."""
    zeros = (keys == 0).reshape(-1, KEY_BYTES // _WORD_BYTES, _WORD_BYTES).sum(axis=2)
    is_text = (keys <= _HIGHEST_ASCII).all(axis=1)
    is_random: Mask = (zeros <= _MOST_ZEROS_IN_WORD).all(axis=1) & ~is_text
    return is_random
