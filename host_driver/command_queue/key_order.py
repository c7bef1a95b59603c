"""The order of the calls on one key, which flows, waits and members would otherwise change.

A DELETE is sent once the process's earlier STOREs of its keys have ended, and a session's later
calls on those keys once the DELETE has. A cancelled call ends only with its last response. One that
ends without a response has closed its queue pair, and the agent then cancels what is left of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from host_driver.operations.base import Operation
from kvlane.capsule import Opcode
from kvlane.keys import key_names

CLUSTERS = b"clusters"
"""The scope of all sessions with members, since a host cannot tell their clusters apart."""
_joined: WeakValueDictionary[int, KeyOrder] = WeakValueDictionary()


class KeyOrder:
    """One queue's operations that wait for earlier ones. The queue's lock guards all changes but
    those of ``expect``; other queues only read."""

    def __init__(self, submitted: dict[Operation[Any], None]) -> None:
        """``submitted`` has the queue's operations that have not ended."""
        self._submitted = submitted
        self._expected: set[Operation[Any]] = set()
        self._scope: bytes | None = None
        self.deletes: list[Operation[Any]] = []
        """The submitted DELETEs; some may have ended."""
        self.held: dict[Operation[Any], list[Operation[Any]]] = {}
        """Each operation that waits, with those that must end first."""

    def join(self, scope: bytes) -> None:
        """Share the order with the process's sessions that reach the same blocks."""
        self._scope, _joined[id(self)] = scope, self

    def expect(self, operation: Operation[Any]) -> None:
        """Count an operation as earlier than all later ones, although it is not submitted yet."""
        self._expected.add(operation)
        operation.when_ended(partial(self._expected.discard, operation))

    def holds(self, operation: Operation[Any]) -> bool:
        """Take a new operation, and return whether it must wait until ``release`` names it."""
        self.deletes = [each for each in self.deletes if not each.ended]
        if operation.opcode is Opcode.DELETE:
            self.deletes.append(operation)
            earlier = [each for each in self._before(operation) if each.opcode is Opcode.STORE]
        else:
            earlier = [each for each in self.deletes if not self._awaits(each, operation)]
        if earlier := _sharing_keys(operation, earlier):
            self.held[operation] = earlier
        return bool(earlier)

    def release(self) -> Iterator[Operation[Any]]:
        """Yield the operations whose wait is over, oldest first."""
        for operation, earlier in list(self.held.items()):
            while earlier and earlier[-1].ended:
                earlier.pop()
            if operation.ended or not earlier:
                del self.held[operation]
                if not operation.ended:
                    yield operation

    def _awaits(self, delete: Operation[Any], operation: Operation[Any]) -> bool:
        return any(each.includes(operation) for each in self.held.get(delete, ()))

    def _before(self, delete: Operation[Any]) -> Iterator[Operation[Any]]:
        """Yield the calls that have begun before a DELETE. Other threads cannot split a copy."""
        yield from self._submitted
        # The DELETE itself may have waited for the queue, while later calls were announced.
        yield from (
            each for each in self._expected.copy() if each.deadline_ns <= delete.deadline_ns
        )
        for reference in _joined.valuerefs():
            other = reference()
            if other is not None and other is not self and other._scope == self._scope:
                yield from other._expected.copy()
                yield from other._submitted.copy()


def _sharing_keys(
    operation: Operation[Any], others: Iterable[Operation[Any]]
) -> list[Operation[Any]]:
    if not (others := [each for each in others if not each.ended]):
        return []
    names = set(key_names(operation.keys))
    return [each for each in others if not names.isdisjoint(key_names(each.keys))]
