"""The journal's index of NVMe values: the marks of their namespaces, and each key's last changes.

Invariants:
- A key is listed only while it has a deletion.
- Each tied key is listed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from dpu_agent.cluster.protocol.deletions.value_marks import PLACE_COUNT, ValueMarks, marks_of
from kvlane.cluster.v1.gossip_pb2 import Deletion
from kvlane.limits import KEY_BYTES

_PLACES_BYTES = PLACE_COUNT * KEY_BYTES


class ValueIndex:
    """An NVMe key is named by its places. The log of deletions keeps the index current."""

    def __init__(self, marks: bytes) -> None:
        self.marks = ValueMarks(marks)
        """Those of all NVMe namespaces, since a member keeps replicas also of the unserved ones."""
        self.tied_keys: set[bytes] = set()
        """The keys that have got a ``tied_stamp``, until the tie is settled."""
        self._watches: dict[object, set[bytes]] = {}
        self._deletions: dict[bytes, tuple[Deletion, ...]] = {}
        """The deletions of each key that no later one replaces."""

    def __len__(self) -> int:
        return len(self._deletions)

    def _assert_invariants(self, places: bytes) -> None:
        assert self._deletions.get(places) != ()
        assert places in self._deletions or places not in self.tied_keys

    def add_served_marks(self, raw: bytes) -> None:
        """Add the marks of this member's own namespaces, for which there is no limit."""
        self.marks = self.marks.joined(raw)

    def learn_marks(self, raw: bytes) -> None:
        """Add the marks of other members' namespaces, up to the limit."""
        if not self.marks.is_full:
            self.marks = self.marks.joined(raw)

    def add(self, deletion: Deletion) -> list[Deletion] | None:
        """Return the deletions that a new one replaces; None if it is replaced itself.

        So a key that is overwritten again and again takes the room of one deletion.
        """
        places = deletion.keys
        if not (deletion.stamp and len(places) == _PLACES_BYTES):
            return []
        if deletion.has_successor:
            self.learn_marks(marks_of(places))
        for changed in self._watches.values():
            changed.add(places)
        former = self._deletions.get(places, ())
        if any(_replaces(each, deletion) for each in former):
            return None
        kept = (each for each in former if not _replaces(deletion, each))
        self._deletions[places] = *kept, deletion
        if self.tied_stamp(places):
            self.tied_keys.add(places)
        self._assert_invariants(places)
        return [each for each in former if _replaces(deletion, each)]

    @contextmanager
    def watching(self) -> Iterator[set[bytes]]:
        """Collect the keys whose Stores and Deletes arrive meanwhile."""
        changed = self._watches[watch := object()] = set[bytes]()
        try:
            yield changed
        finally:
            del self._watches[watch]

    def remove(self, deletion: Deletion) -> None:
        """Remove a deletion that the log has forgotten."""
        places = deletion.keys
        if left := tuple(each for each in self._deletions.get(places, ()) if each is not deletion):
            self._deletions[places] = left
        else:
            self._deletions.pop(places, None)
            self.tied_keys.discard(places)
        self._assert_invariants(places)

    def has_successor(self, places: bytes) -> bool:
        """Return whether the last change of a key was a Store. Any thread may call."""
        newest = max(self._deletions.get(places, ()), key=_rank_of, default=None)
        return newest is not None and newest.has_successor

    def tied_stamp(self, places: bytes) -> int:
        """Return a key's last stamp if several Stores have chosen it, or else 0."""
        deletions = self._deletions.get(places, ())
        last = max((each.stamp for each in deletions), default=0)
        stores = {each.store_id for each in deletions if each.stamp == last} - {0}
        return last if len(stores) > 1 else 0

    def note_settled(self, places: bytes) -> None:
        """Note that a key's tie needs no more work."""
        self.tied_keys.discard(places)


def _replaces(one: Deletion, other: Deletion) -> bool:
    """Return whether ``one`` makes ``other`` needless. Fencing needs each name in ``away``."""
    if other.is_binding and other.away and not one.is_binding:
        return False
    if one.stamp == other.stamp and other.store_id not in (0, one.store_id):
        return False
    return _rank_of(one) > _rank_of(other) and set(one.away) >= set(other.away)


def _rank_of(deletion: Deletion) -> tuple[int, int]:
    return deletion.stamp, len(deletion.away)
