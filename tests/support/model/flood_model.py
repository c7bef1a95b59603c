"""The model test's floods of cache, which turn a member's SSD tier over.

- A block of a flood is right or missing, also after a restart.
- A deleted one stays deleted, whether it was new, old or already evicted.
- A flood or a clear removes no persistent block and no held conversation.
- A tier that is full of persistent blocks keeps them, and takes new ones after deletions.
"""

import hashlib
import itertools

import numpy as np

from host_driver import KeyStatus
from host_driver.connection.session import Session
from tests.support.backup.backups import run

TIER_BYTES = 8 << 20
SECRET = b"a secret of a tenant that encrypts"
BLOCK_BYTES = 8000
_CALL_BLOCKS = 16
_TIER_CALLS = TIER_BYTES // BLOCK_BYTES // _CALL_BLOCKS
WATCHED_BLOCKS = 32


def flood_block(host, key):
    return (SECRET * bool(host.tenant) + hashlib.shake_128(key).digest(BLOCK_BYTES))[:BLOCK_BYTES]


class FloodSteps:
    """The steps of a ``Story`` that fill the files. All members run during them."""

    def flood(self):
        """Store more than the tier holds, and read some of it, so that segments die unevenly."""
        member, host, _ = self._choose()
        dpu = member.dpu(host)
        for entry in self._entries.values():
            entry.held.discard(member.run)
        keys = []
        for number in range(_TIER_CALLS * 5 // 4):
            new = [self._rng.randbytes(32) for _ in range(_CALL_BLOCKS)]
            stored = dpu.store(new, [flood_block(host, key) for key in new])
            assert stored.ok.all(), "a full tier refuses cache"
            keys += new
            if number % 4 == 1:  # a STORE that gives up leaves whole blocks, or none
                hasty = [key[::-1] for key in new]
                blocks = [flood_block(host, key) for key in hasty]
                stored = dpu._call(Session.store, hasty, blocks, patience_ms=1)
                assert set(stored.statuses) <= {KeyStatus.OK, KeyStatus.NO_SPACE}
                kept = set(itertools.compress(hasty, stored.ok))
                assert self._read_flooded(dpu, host, hasty) <= kept
            if number % 4 == 0:
                self._read_flooded(dpu, host, self._rng.sample(keys, _CALL_BLOCKS))
        assert dpu.stats().device_counters["nvme_evicted"], "the flood has not filled the tier"
        watched = self._rng.sample(keys, WATCHED_BLOCKS)
        statuses = zip(watched[::2], dpu.delete(watched[::2]), strict=True)
        deleted = {key for key, status in statuses if status != KeyStatus.ABORTED}
        self._floods.append((member, host, watched, deleted))
        self._drop_cut_chats()
        self._check_all()

    def fill_with_persistent(self):
        """Store persistent blocks until they are refused, flood and crash, and delete them."""
        member, host, _ = self._choose()
        for entry in self._entries.values():
            entry.held.clear()  # replicas fill the other members too
        keys, kept = self._store_until_refused(member.dpu(host), host)
        assert len(kept) > _TIER_CALLS, "a tier with room refuses persistent blocks"
        self.flood()
        self.cut_power()
        dpu = member.dpu(host)
        assert self._read_flooded(dpu, host, kept) == set(kept), "a persistent block is lost"
        assert KeyStatus.ABORTED not in dpu.delete(keys)
        self._floods.append((member, host, keys[:WATCHED_BLOCKS], set(keys)))
        keys, again = self._store_until_refused(dpu, host)
        assert len(again) > len(kept) // 2, "deletions give persistent blocks no room"
        assert KeyStatus.ABORTED not in dpu.delete(keys)
        self._drop_cut_chats()
        self._check_all()

    def _store_until_refused(self, dpu, host):
        """Return all keys, and the acknowledged ones. Replicas may lie on any member."""
        keys, kept = [], []
        for _ in range(_TIER_CALLS * len(self._members)):
            new = [self._rng.randbytes(32) for _ in range(_CALL_BLOCKS)]
            stored = dpu.store(new, [flood_block(host, key) for key in new], persistent=True)
            assert set(stored.statuses) <= {KeyStatus.OK, KeyStatus.NOT_PERSISTENT}
            keys += new
            kept += itertools.compress(new, stored.ok)
        assert len(kept) < len(keys), "the tiers take more than they hold"
        return keys, kept

    def clear(self):
        """Clear a tenant or all, on all members."""
        tenant = self._rng.choice(("", " --tenant=team-a", " --tenant=plain"))
        for host, _ in self._entries:  # an agent without files forgets its tenants at a restart
            self._members[0].dpu(host)
        cleared = run(self._members[0].agent, f"clear --yes --all-nodes{tenant}")
        self.counts["cleared blocks"] += cleared["cleared_blocks"]
        for entry in self._entries.values():
            entry.held.clear()
        self._drop_cut_chats()
        self._check_all()

    def _check_floods(self):
        for member, host, watched, deleted in self._floods:
            asked = member if member in self._members else self._members[0]
            found = self._read_flooded(asked.dpu(host), host, watched)
            assert not found & deleted, "a block of a flood is back after its deletion"

    def _destroy_floods(self, host):
        for _, its, watched, deleted in self._floods:
            if its == host:
                deleted.update(watched)

    def _read_flooded(self, dpu, host, keys):
        rows = np.zeros((len(keys), BLOCK_BYTES), np.uint8)
        found = set()
        for key, row, ok in zip(keys, rows, dpu.retrieve(keys, rows).ok, strict=True):
            self.counts["flood hits" if ok else "flood misses"] += 1
            if ok:
                assert row.tobytes() == flood_block(host, key), "a block of a flood has wrong bytes"
                found.add(key)
        return found
