"""The adapter's records of which objects are stored and which are locked."""

from __future__ import annotations

import heapq
import threading
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from host_driver.integrations.lmcache.object_keys import ObjectKey
from kvlane.base.seams import Clock
from kvlane.limits import KEY_BYTES

_FIRST_SWEEP = 1024
_MOST_LISTED = 10_000
"""The objects in one page of a listing."""


class Locks:
    """Expiring locks by block key, which stop LMCache from deleting an object. Thread-safe.

    The agent ignores them, because leaked locks could otherwise fill its memory for good.
    """

    def __init__(self, clock: Clock, lease_ns: int) -> None:
        self._clock, self._lease_ns = clock, lease_ns
        self._lock = threading.Lock()
        self._holders: Counter[bytes] = Counter()
        self._ends_ns: dict[bytes, int] = {}
        """The expiry time of each key's latest lease."""
        self._most = _FIRST_SWEEP
        """Expired leases are swept when the table grows beyond this size."""

    def take(self, keys: Sequence[bytes]) -> None:
        """Add one lock to each key."""
        with self._lock:
            now = self._clock()
            self._holders.update(keys)
            self._ends_ns.update(dict.fromkeys(keys, now + self._lease_ns))
            if len(self._ends_ns) > self._most:
                self._drop_old(now)

    def release(self, keys: Iterable[bytes]) -> None:
        """Remove one lock from each key that has any."""
        with self._lock:
            for key in keys:
                held = self._holders.get(key, 0)
                if held > 1:
                    self._holders[key] = held - 1
                elif held:
                    del self._holders[key], self._ends_ns[key]

    def held(self, key: bytes) -> bool:
        """Whether the key has an unexpired lock."""
        with self._lock:
            return self._ends_ns.get(key, 0) > self._clock()

    def __len__(self) -> int:
        with self._lock:
            self._drop_old(self._clock())
            return len(self._ends_ns)

    def _drop_old(self, now: int) -> None:
        self._ends_ns = {key: end for key, end in self._ends_ns.items() if end > now}
        self._holders = Counter({key: self._holders[key] for key in self._ends_ns})
        self._most = max(_FIRST_SWEEP, 2 * len(self._ends_ns))


class Holding(NamedTuple):
    """An object that the adapter has stored."""

    key: ObjectKey
    nbytes: int


class Holdings:
    """The stored objects by block key, for LMCache's usage accounts. Thread-safe.

    The agent evicts silently, so the adapter regularly checks the least recently seen objects. That
    also keeps this table from outgrowing the agent.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._held: dict[bytes, Holding] = {}
        """The most recently seen object comes last."""

    def add(self, held: Iterable[tuple[bytes, Holding]]) -> list[Holding]:
        """Record objects, and return the new ones."""
        new = []
        with self._lock:
            for key, holding in held:
                if self._held.pop(key, None) is None:
                    new.append(holding)
                self._held[key] = holding
        return new

    def remove(self, keys: Iterable[bytes]) -> list[Holding]:
        """Forget objects, and return the ones that were recorded."""
        with self._lock:
            found = [self._held.pop(key, None) for key in keys]
        return [holding for holding in found if holding is not None]

    def next_to_ask(self, count: int) -> list[bytes]:
        """Return the least recently seen keys, and mark them as seen."""
        with self._lock:
            keys = [key for key, _ in zip(self._held, range(count), strict=False)]
            for key in keys:
                self._held[key] = self._held.pop(key)
        return keys

    def page(
        self, model_name: str | None, count: int, cursor: str | None
    ) -> tuple[dict[bytes, Holding], str | None]:
        """Return the objects after a cursor by block key, and the next cursor if there are more.

        A bad count or cursor raises ``ValueError``, as LMCache demands.
        """
        if count <= 0:
            raise ValueError(f"page_size is {count}; pass a positive number")
        after = b""
        if cursor is not None:
            with suppress(ValueError):
                after = bytes.fromhex(cursor)
            if len(after) != KEY_BYTES:
                raise ValueError("the cursor is malformed; pass the token of the previous page")
        with self._lock:
            held = self._held.copy()
        later = (
            key
            for key, holding in held.items()
            if key > after and model_name in (None, holding.key.model_name)
        )
        count = min(count, _MOST_LISTED)
        keys = heapq.nsmallest(count + 1, later)
        next_cursor = keys[count - 1].hex() if len(keys) > count else None
        return {key: held[key] for key in keys[:count]}, next_cursor

    def __len__(self) -> int:
        return len(self._held)
