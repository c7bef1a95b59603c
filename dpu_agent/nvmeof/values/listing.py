"""The List command's keys in order, although the tiers keep them by hash.

One walk over the tiers sorts a window of the next keys. The stores' changes keep it current, so
that later pages cost the same for any number of values.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Sequence

import numpy as np

from dpu_agent.cache.cursor import PIECE_SLOTS, ChangedSlots, pieces
from dpu_agent.cache.store import BlockStore
from dpu_agent.nvmeof.values.keys import NO_NAMES, PLACES, KeyMap, Names, name_of
from dpu_agent.tiers.lower_tier import Mask, present
from kvlane.capsule import KeyArray
from kvlane.errors import CapacityError

MAX_LISTED_KEYS = 1 << 16
LIST_WINDOW_KEYS, LIST_WINDOWS = 1 << 18, 4
"""The keys that one walk over the tiers sorts for a List, and the listings that keep theirs."""
_log = logging.getLogger(__name__)


class _Window:
    """All names of a namespace from ``start`` to ``end``, and some that are deleted by now."""

    def __init__(self, stores: Sequence[BlockStore], keys: KeyMap, start: bytes) -> None:
        self._stores, self.keys, self.start = stores, keys, start
        self.end: bytes | None = None
        """The first name beyond the window; None if there is none."""
        self.names = NO_NAMES
        self._changes = [ChangedSlots(store) for store in stores]
        self.has_missed_changes = False
        found, count = [], 0
        for piece in pieces(stores, once=False):
            # An overwrite may move a value into a slot that the walk has passed.
            blocks = np.concatenate([piece.keys, *self._changed_blocks()])
            found.append(self._inside(keys.names_in(blocks)))
            if (count := count + len(found[-1])) >= LIST_WINDOW_KEYS // 4:
                self._add(np.concatenate(found))
                found, count = [], 0
        self._add(np.concatenate([NO_NAMES, *found]))

    def covers(self, name: bytes) -> bool:
        return self.start <= name and (self.end is None or name < self.end)

    def follow(self) -> bool:
        """Add the names that were stored since the last call; return False if it was too many."""
        self._add(np.concatenate([NO_NAMES, *map(self.keys.names_in, self._changed_blocks())]))
        return not self.has_missed_changes

    def _changed_blocks(self) -> list[KeyArray]:
        by_tier = [changes.take_keys() for changes in self._changes]
        self.has_missed_changes |= any(each is None for each in by_tier)
        return [each for each in by_tier if each is not None]

    def take(self, start: bytes, most: int) -> list[bytes]:
        """Return up to ``most`` names from ``start`` on with a value, and forget the others."""
        found: list[bytes] = []
        at, gone = int(self.names.searchsorted(start)), list[int]()
        while len(found) < most and at < len(self.names):
            some = self.names[at : at + min(most + len(gone), PIECE_SLOTS)]
            has_value = self._have_values(some)
            # An overwrite may have moved a value between the looks at two tiers.
            has_value[~has_value] = self._have_values(some[~has_value])
            found += some[has_value][: most - len(found)].tolist()
            gone += (at + np.flatnonzero(~has_value)).tolist()
            at += len(some)
        if gone:
            self.names = np.delete(self.names, gone)
        return found

    def _have_values(self, names: Names) -> Mask:
        blocks = self.keys.blocks_of(names)
        are_there = np.any([present(store, blocks) for store in self._stores], axis=0)
        found: Mask = are_there.reshape(-1, len(PLACES)).any(axis=1)
        return found

    def _inside(self, names: Names) -> Names:
        names = names.compress(names >= np.bytes_(self.start))
        return names if self.end is None else names.compress(names < np.bytes_(self.end))

    def _add(self, names: Names) -> None:
        names = np.sort(self._inside(names))  # ``np.unique`` would build a far larger hash table
        rows = self.names.searchsorted(names)
        is_new = rows == self.names.searchsorted(names, "right")
        is_new[1:] &= names[1:] != names[:-1]
        if is_new.any():
            self.names = np.insert(self.names, rows[is_new], names[is_new])
        if len(self.names) > LIST_WINDOW_KEYS:
            self.end = bytes(self.names[LIST_WINDOW_KEYS])
            self.names = self.names[:LIST_WINDOW_KEYS].copy()


class Listings:
    """Keeps the windows of the last listings. One thread may call at a time."""

    def __init__(self, stores: Sequence[BlockStore]) -> None:
        self._stores = stores
        self._windows: deque[_Window] = deque(maxlen=LIST_WINDOWS)

    def page(self, keys: KeyMap, first: bytes, most: int) -> list[bytes]:
        """Return up to ``most`` NVMe keys of a namespace, in their order from ``first`` on."""
        found: list[bytes] = []
        start: bytes | None = name_of(first)
        while start is not None and len(found) < most:
            window = self._window_at(keys, start)
            found += window.take(start, most - len(found))
            if len(found) < most and window.end is not None:
                self._windows.remove(window)  # its listing has passed it
            start = window.end
        return [name[: name[-1]] for name in found]

    def _window_at(self, keys: KeyMap, start: bytes) -> _Window:
        own = (each for each in self._windows if each.keys.namespace == keys.namespace)
        if (window := next((each for each in own if each.covers(start)), None)) is not None:
            self._windows.remove(window)
        if window is None or not window.follow() or not window.covers(start):
            window = _Window(self._stores, keys, start)
        if window.has_missed_changes:
            error = CapacityError("the blocks change faster than a List follows them; list again")
            _log.warning("an NVMe command is refused: %s", error)
            raise error
        self._windows.append(window)
        return window
