"""The order of the calls on one key, which flows, waits and members would otherwise change.

A DELETE is sent once the process's earlier STOREs of its keys have ended, and a session's later
calls on those keys once the DELETE has. A cancelled call ends only with its last response. One that
ends without a response has closed its queue pair, and the agent then cancels what is left of it.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from host_driver.operations.base import Operation
from kvlane.capsule import Opcode
from kvlane.keys import key_names

CLUSTERS = b"clusters"
"""The scope of all sessions with members, since a host cannot tell their clusters apart."""
_ByKey = dict[bytes, set[Operation[Any]]]
_joined: WeakValueDictionary[int, KeyOrder] = WeakValueDictionary()


class KeyOrder:
    """One queue's operations that wait for earlier ones. The queue's lock guards all changes but
    those of ``expect`` and ``inbox``; other queues only read. Without a DELETE, no call's keys
    are looked at."""

    def __init__(self, submitted: dict[Operation[Any], None]) -> None:
        """``submitted`` has the queue's operations that have not ended."""
        self._submitted = submitted
        self._expected: set[Operation[Any]] = set()
        self.inbox: deque[Operation[Any]] = deque()
        """The operations that the driving thread has yet to submit."""
        self._scope: bytes | None = None
        self.deletes: _ByKey = {}
        self._stores: _ByKey = {}
        """Has all submitted STOREs only while there are ``deletes``."""
        self.held: OrderedDict[Operation[Any], list[Operation[Any]]] = OrderedDict()
        """Each operation that waits, with those that must end first."""

    def join(self, scope: bytes) -> None:
        """Share the order with the process's sessions that reach the same blocks."""
        self._scope, _joined[id(self)] = scope, self

    def expect(self, operation: Operation[Any]) -> None:
        """Count an operation as earlier than all later ones, although it is not submitted yet."""
        self._expected.add(operation)
        operation.when_ended(partial(self._expected.discard, operation))

    def note_delete(self, delete: Operation[Any]) -> None:
        """Have later calls on its keys wait for a DELETE."""
        for store in () if self.deletes else _stores_among(self._submitted):
            if store not in self._stores.get(store.keys[:1].tobytes(), ()):
                _list_until_ended(self._stores, store, set(key_names(store.keys)))
        _list_until_ended(self.deletes, delete, set(key_names(delete.keys)))

    def unlisted_stores(self) -> list[Operation[Any]]:
        """Return the expected STOREs, and those of other queues. No thread can split a copy."""
        found = [*self._expected.copy()]
        for reference in _joined.valuerefs():
            other = reference()
            if other is not None and other is not self and other._scope == self._scope:
                # An operation passes these in this order, so none slips through.
                found += (*other._expected.copy(), *other.inbox.copy(), *other._submitted.copy())
        return _stores_among(found)

    def holds(self, operation: Operation[Any]) -> bool:
        """Take a new operation, and return whether it must wait until ``release`` names it."""
        names = set(key_names(operation.keys))
        if operation.opcode is Opcode.DELETE:
            self.note_delete(operation)
            earlier = _listed_for(self._stores, names)
            # Later STOREs may wait for this DELETE, or for one that waits for it.
            others = (each for each in self.unlisted_stores() if each.serial < operation.serial)
            earlier += (each for each in others if not names.isdisjoint(key_names(each.keys)))
        else:
            if operation.opcode is Opcode.STORE:
                _list_until_ended(self._stores, operation, names)
            deletes = _listed_for(self.deletes, names)
            earlier = [each for each in deletes if not self._awaits(each, operation)]
        if earlier:
            self.held[operation] = earlier
        return bool(earlier)

    def release(self, *, looks_at_all: bool) -> list[Operation[Any]]:
        """Return the operations whose wait is over: all, or those before the first that waits."""
        over = []
        for operation, earlier in self.held.items():
            while earlier and earlier[-1].ended:
                earlier.pop()
            if operation.ended or not earlier:
                over.append(operation)
            elif not looks_at_all:
                break
        for operation in over:
            del self.held[operation]
        return [each for each in over if not each.ended]

    def clear(self) -> None:
        """Forget all operations of a queue that sends nothing more."""
        for each in (self._expected, self.deletes, self._stores, self.held):
            each.clear()

    def _awaits(self, delete: Operation[Any], operation: Operation[Any]) -> bool:
        return any(each.includes(operation) for each in self.held.get(delete, ()))


def _stores_among(operations: Iterable[Operation[Any]]) -> list[Operation[Any]]:
    return [each for each in operations if each.opcode is Opcode.STORE and not each.ended]


def _list_until_ended(by_key: _ByKey, operation: Operation[Any], names: set[bytes]) -> None:
    def remove() -> None:
        for name in filter(by_key.__contains__, names):
            by_key[name].discard(operation)
            if not by_key[name]:
                del by_key[name]

    for name in names:
        by_key.setdefault(name, set()).add(operation)
    operation.when_ended(remove)


def _listed_for(by_key: _ByKey, names: set[bytes]) -> list[Operation[Any]]:
    return list({each for name in names for each in by_key.get(name, ())})
