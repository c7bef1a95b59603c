"""The one rule by which a member admits a block, a value or a conversation from elsewhere.

A key's **floor** is the highest stamp among its deletions. All that has a lower stamp is dead,
whether it comes by an offer, a fetch or a restore. So deletions may come twice, and in any order.

Invariants:
- After ``add`` no floor of a deletion's keys is below its stamp. After ``forget`` none equals it.
- A conversation's name has each expiry once, and no entry without any.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import copy
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from kvlane.capsule import KeyArray
from kvlane.cluster.v1.gossip_pb2 import Deletion, Expiry
from kvlane.control.conversations import ID_BYTES
from kvlane.keys import key_names
from kvlane.limits import KEY_BYTES

Watcher = Callable[[bytes, int, int], None]
"""Takes a key with its former and its new floor."""


class Floors:
    """An index of a journal's deletions. One thread changes it, and any may read."""

    def __init__(self) -> None:
        self._stamps: dict[bytes, int] = {}
        self._ended_heads: dict[tuple[bytes, bytes], int] = {}
        """The stamp of the drop that has ended each head of a conversation."""
        self._expiries: dict[bytes, tuple[Expiry, ...]] = {}
        self._watcher: Watcher | None = None

    def _assert_invariants(self, deletion: Deletion, *, is_added: bool) -> None:
        for name, stamp in islice(_floors_in(deletion), 1):  # one key stands for all
            floor = self._stamps.get(name, 0)
            assert floor >= stamp if is_added else floor != stamp
        for expiry in deletion.expiries:
            assert self.expiries_of(expiry.id).count(expiry) == int(is_added)
            assert self._expiries.get(expiry.id) != ()

    def watch(self, watcher: Watcher) -> None:
        """Tell a function of each block's floor, now and whenever it changes."""
        self._watcher = watcher
        for name, stamp in self._stamps.items():
            self._tell(name, 0, stamp)

    def _tell(self, name: bytes, former: int, stamp: int) -> None:
        if self._watcher is not None and len(name) == KEY_BYTES:
            self._watcher(name, former, stamp)

    def add(self, deletion: Deletion) -> None:
        """Raise the floors of all that a deletion names."""
        stamps = self._stamps
        for name, stamp in _floors_in(deletion):
            if stamp > (former := stamps.get(name, 0)):
                stamps[name] = stamp
                self._tell(name, former, stamp)
        for head in deletion.ended_heads:
            self._ended_heads[deletion.conversations, head] = deletion.stamp
        for expiry in deletion.expiries:
            if expiry not in (known := self.expiries_of(expiry.id)):
                self._expiries[expiry.id] = *known, copy(expiry)  # it must not keep its packet
        self._assert_invariants(deletion, is_added=True)

    def forget(self, deletion: Deletion) -> None:
        """Remove the floors that a deletion has set, unless later ones have raised them."""
        stamps = self._stamps
        for name, stamp in _floors_in(deletion):
            if stamps.get(name) == stamp:
                del stamps[name]
                self._tell(name, stamp, 0)
        for head in deletion.ended_heads:
            self._ended_heads.pop((deletion.conversations, head), None)
        for expiry in deletion.expiries:
            if left := tuple(each for each in self.expiries_of(expiry.id) if each != expiry):
                self._expiries[expiry.id] = left
            else:
                self._expiries.pop(expiry.id, None)
        self._assert_invariants(deletion, is_added=False)

    def of(self, keys: KeyArray) -> NDArray[np.int64]:
        """Return each key's floor; 0 for none."""
        floor_of = self._stamps.get
        return np.array([floor_of(name, 0) for name in key_names(keys)], np.int64)

    def admit(self, keys: KeyArray, stamps: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return which of these writes no deletion has ended."""
        admitted: NDArray[np.bool_] = stamps >= self.of(keys)
        return admitted

    def dropped_at(self, conversation: bytes) -> int:
        """Return the stamp of the last drop under a conversation's name; 0 for none."""
        return self._stamps.get(conversation, 0)

    def head_ended_at(self, conversation: bytes, head: bytes) -> int:
        """Return the stamp of the drop that has ended a head in etcd; 0 for none."""
        return self._ended_heads.get((conversation, head), 0)

    def expiries_of(self, conversation: bytes) -> tuple[Expiry, ...]:
        """Return the expiries under a conversation's name. Each ends only one side's commits."""
        return self._expiries.get(conversation, ())


def _floors_in(deletion: Deletion) -> Iterator[tuple[bytes, int]]:
    if stamp := deletion.stamp:
        for joined, size in (deletion.keys, KEY_BYTES), (deletion.conversations, ID_BYTES):
            for at in range(0, len(joined), size):
                yield joined[at : at + size], stamp
