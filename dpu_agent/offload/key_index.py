"""The last state that was read of each key file, so that no question needs all files.

Invariants:
- A bucket's digest is the XOR of the digests of its files.
- Each id of a noted file names that file's tenant.
"""

from __future__ import annotations

import threading
from collections import Counter
from hashlib import blake2b
from typing import NamedTuple

from dpu_agent.offload.tenant_keys import TenantKeys
from kvlane.customers import SALT_BITS, labelled_customer

BUCKETS = 256
Stamp = tuple[int, ...]
"""The facts of a file that a write changes; empty without the file."""


class _Noted(NamedTuple):
    stamp: Stamp
    keys: TenantKeys
    digest: int


class KeyIndex:
    """Any thread may call. A file is named by its name in the directory."""

    def __init__(self, *, compares_wrappings: bool) -> None:
        """A key service may wrap one key in many ways, so its wrappings are not compared."""
        self._compares_wrappings = compares_wrappings
        self._lock = threading.Lock()
        self._noted: dict[str, _Noted] = {}
        self._tenants: dict[bytes, str] = {}
        self._buckets: list[set[str]] = [set() for _ in range(BUCKETS)]
        self.digests = [0] * BUCKETS
        self.customers: Counter[int] = Counter()
        """The number of files of customers that have a key, by the bits of their tenant."""
        self.destroyed_count = 0

    def __len__(self) -> int:
        return len(self._noted)

    def note(self, name: str, stamp: Stamp, keys: TenantKeys | None) -> None:
        """Replace the state of a file, which is None if it is gone."""
        with self._lock:
            former = self._noted.get(name)
            if former is not None:
                self._count(name, former, -1)
            if keys is None:
                self._noted.pop(name, None)
            else:
                own = TenantKeys(keys.tenant, dict(keys.wrapped), list(keys.destroyed))
                self._noted[name] = noted = _Noted(stamp, own, self._digest_of(own))
                self._count(name, noted, 1)

    def _count(self, name: str, noted: _Noted, sign: int) -> None:
        keys, bucket = noted.keys, int(name[:2], 16)
        self.digests[bucket] ^= noted.digest
        self.destroyed_count += sign * len(keys.destroyed)
        if keys.wrapped and (customer := labelled_customer(keys.tenant)):
            self.customers[customer >> SALT_BITS] += sign
        if sign > 0:
            self._buckets[bucket].add(keys.tenant)
            self._tenants |= dict.fromkeys(keys.ids, keys.tenant)
        else:
            self._buckets[bucket].remove(keys.tenant)
            for key_id in keys.ids:
                self._tenants.pop(key_id, None)
        assert self._buckets[bucket] or not self.digests[bucket]

    def keys_at(self, name: str, stamp: Stamp) -> TenantKeys | None:
        """Return a file's keys, which nobody may change, if they were read at this stamp."""
        noted = self._noted.get(name)
        return noted.keys if noted and stamp and noted.stamp == stamp else None

    def tenant_of(self, key_id: bytes) -> str | None:
        """Return the tenant whose file has a key, or has destroyed it."""
        with self._lock:
            return self._tenants.get(key_id)

    def tenants_in(self, bucket: int) -> list[str]:
        """Return the tenants of a bucket."""
        with self._lock:
            return sorted(self._buckets[bucket])

    def _digest_of(self, keys: TenantKeys) -> int:
        """The order of the keys is left out, because nodes may have learnt them in any order."""
        alive = sorted(keys.wrapped.items() if self._compares_wrappings else keys.wrapped)
        text = ascii((keys.tenant, alive, sorted(keys.destroyed)))
        return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little")
