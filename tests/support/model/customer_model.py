"""The model test's customers of one engine. From their first step on, the tiers have shares.

- A busy customer's flood evicts no block of a quiet one.
- A customer's clear lasts, and takes no other customer's persistent block.
"""

import numpy as np

from tests.support.agent import customers
from tests.support.agent.customers import count_found, keys_of, quiet_keys
from tests.support.backup.backups import run
from tests.support.model.flood_model import TIER_BYTES

SHOP_TENANT = {"share": 0.125, "customer_share_bytes": 64 << 10}
_CACHE = quiet_keys(8)
_KEPT, _CLEARED = (keys_of(salt, 2) for salt in ("kept", "cleared"))
_READS = 3


class CustomerSteps:
    """The steps of a ``Story`` with customers. All members run during them."""

    def serve_customers(self):
        """Restart with a share, let one customer flood a member, and clear another one."""
        if not self._has_shares:
            self._has_shares = True
            self.cut_power()
        member = self._rng.choice(self._members)
        dpu = self._shop_dpu(member)
        assert customers.store(dpu, _CACHE)
        assert customers.store(dpu, np.concatenate([_KEPT, _CLEARED]), persistent=True)
        for entry in self._entries.values():
            entry.held.discard(member.run)
        customers.flood(dpu, TIER_BYTES * 5 // 4, start=self._rng.randrange(1 << 40))
        assert dpu.stats().device_counters["nvme_evicted"], "the flood has not filled the tier"
        assert count_found(dpu, _CACHE) == len(_CACHE), "a busy customer evicts a quiet one"
        run(member.agent, "clear --yes --all-nodes --persistent --tenant=shop/cleared")
        self._has_customers = True
        self._drop_cut_chats()
        self._check_all()

    def _check_customers(self):
        if not self._has_customers:
            return
        dpus = [*map(self._shop_dpu, self._members)]
        assert not any(count_found(dpu, _CLEARED) for dpu in dpus), "a cleared customer is back"
        for key in np.split(_KEPT, len(_KEPT)):
            assert any(count_found(dpu, key) for dpu in dpus * _READS), "a customer loses a block"
