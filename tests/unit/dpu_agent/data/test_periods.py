"""The data path alone ends a tenant's blocks with their period."""

import numpy as np
import pytest

from dpu_agent.data.fairness._period_kernels import bind_to_period
from kvlane.capsule import Opcode
from kvlane.customers import customer_id, customers_of, mark_keys
from tests.support.agent.periods import one_period, period_now, with_enough_time
from tests.support.agent.shared_lane import SharedLane

READS = Opcode.MATCH, Opcode.EXIST, Opcode.RETRIEVE
YEAR_S = 365 * 86_400


@pytest.mark.slow
@pytest.mark.parametrize("has_policy", [False, True])
def test_no_read_finds_a_block_after_its_period(has_policy):
    def story(age_s):
        rig = SharedLane()
        aged = rig.host("a", isolates_keys=has_policy, max_age_s=age_s)
        other = rig.host("b", isolates_keys=has_policy)

        def found(host):
            return [rig.call(host, opcode, 1).result for opcode in READS]

        rig.call(other, Opcode.STORE, 1)
        with one_period(age_s):
            rig.call(aged, Opcode.STORE, 1)
            assert found(aged) == [1, 1, 1]
        return found(aged), found(other)

    assert with_enough_time(story) == ([0, 0, 0], [1, 1, 1])


def test_an_engines_late_store_stays_in_its_own_period():
    rig = SharedLane()
    for behind in 1, 0:
        host = rig.host("a", max_age_s=YEAR_S, store_period=period_now(YEAR_S) - behind)
        assert rig.call(host, Opcode.STORE, 1).result == 1
        assert rig.call(host, Opcode.EXIST, 1).result == 1 - behind


def test_each_end_gives_other_keys_with_the_same_marks():
    keys = np.random.default_rng(1).integers(256, size=(4, 32), dtype=np.uint8)
    mark_keys(keys, customer := customer_id("a", "salt"))
    plain, seen = keys.view(np.int64), set()
    for period in range(1_800_000_000, 1_800_000_600):
        bind_to_period(words := plain.copy(), 1, period)
        assert (words[:, :2] ^ words[:, 2:] == plain[:, :2] ^ plain[:, 2:]).all()
        assert (customers_of(words.view(np.uint8)) == customer).all()
        seen.update(words[:, 0].tolist())
    assert len(seen) == 600 * len(keys)


def test_the_keys_of_a_period_never_change():
    bind_to_period(words := np.zeros((1, 4), np.int64), 3600, 500_000)
    assert words.tobytes().hex() == "524bbf35524bbf35724bbf35524bbf35" * 2
