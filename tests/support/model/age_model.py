"""The model test's tenant with ``max_age_s``.

- A persistent block is there until it is that old, also after a restart and at other members.
- No member has it later, although the copies are younger.
- Its key then takes other bytes at once, which have a new age.
"""

import time

from dpu_agent.base.environment import THIS_MACHINE
from host_driver import KeyStatus
from tests.support.waiting import wait_until

AGED_NAMESPACE, MAX_AGE_S = "aged/model", 20
AGED_TENANT = {"max_age_s": MAX_AGE_S}
_BLOCKS, _COPIED_AFTER_S = 4, 3


def _now_s():
    return THIS_MACHINE.wall_ms() / 1000


class AgeSteps:
    """The steps of a ``Story`` with blocks that expire. All members run during them."""

    def outlive_blocks(self):
        """Store blocks, restart, have all members fetch them, and wait for their end."""
        keys = [self._rng.randbytes(32) for _ in range(_BLOCKS)]
        blocks, began_s, ended_s = self._store_aged(keys)
        wait_until(lambda: _now_s() > ended_s + _COPIED_AFTER_S)
        self._drop_evicted_chats()
        for member in self._running():
            member.end(cleanly=False)
        self._start_all()
        while _now_s() < ended_s + MAX_AGE_S:
            self._require_aged(keys, blocks, began_s)
            time.sleep(0.5)  # the pace of the reads
        for member in self._members:
            assert self._read_aged(member, keys) == [None] * _BLOCKS, "a block outlives max_age_s"
        self._require_aged(keys, *self._store_aged(keys)[:2])
        self._drop_evicted_chats()
        self._check_all()

    def _drop_evicted_chats(self):
        """In full files, these blocks take the room of conversations that are not held."""
        counters = (self._aged_dpu(each).stats().device_counters for each in self._members)
        if any(each["nvme_evicted"] for each in counters):
            self._drop_cut_chats()

    def _store_aged(self, keys):
        """Return new blocks, and the times before and after their STORE."""
        blocks, began_s = [self._rng.randbytes(4096) for _ in keys], _now_s()
        stored = self._aged_dpu(self._rng.choice(self._members)).store(
            keys, blocks, persistent=True
        )
        assert set(stored.statuses) == {KeyStatus.OK}, "an expired key takes no new block"
        return blocks, began_s, _now_s()

    def _require_aged(self, keys, blocks, stored_s):
        found = [self._read_aged(member, keys) for member in self._members]
        for block, *came in zip(blocks, *found, strict=True):
            assert set(came) <= {block, None}, "an expired block hides its successor"
            if _now_s() < int(stored_s) + MAX_AGE_S:
                assert block in came, "a block ends before max_age_s"
                self.counts["young hits"] += 1

    def _read_aged(self, member, keys):
        return [*map(self._aged_dpu(member).get, keys)]
