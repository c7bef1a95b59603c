"""Worked examples of shares: the owner that must evict, and the calls that each policy gets."""

from __future__ import annotations

import numpy as np
import pytest

from dpu_agent.cache._demotion_kernels import ALL_BYTES, choose_victims, unpin_held
from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.reuse import ReusePolicy
from dpu_agent.cache.policy.tenant_shares import Owner, TenantShares, entitled_slots
from dpu_agent.cache.store import BlockStore
from kvlane.capsule import KeyStatus
from tests.support.agent.capsule_host import key_array
from tests.support.policies.failing_policy import FailingPolicy
from tests.support.policies.plain_policies import PlainPolicy
from tests.support.policies.shares import lru_shares, shares_of
from tests.support.storage.store_invariants import check_invariants

BLOCK_BYTES = 4096
SLOTS = 20
OTHERS, CALM, BUSY = 0, 1, 2


class Shared:
    """A store whose blocks are numbers."""

    def __init__(self, policy: TenantShares, slots: int = SLOTS) -> None:
        self.policy = policy
        self.store = BlockStore(
            capacity_blocks=slots, block_bytes=BLOCK_BYTES, policy=policy, seed=1
        )

    def put(self, owner: int, *numbers: int) -> list[int]:
        """Store them as one batch; statuses."""
        slots, statuses = self.begin(owner, *numbers)
        self.end(slots)
        return statuses

    def begin(self, owner: int, *numbers: int) -> tuple[np.ndarray, list[int]]:
        lengths = np.full(len(numbers), BLOCK_BYTES)
        slots, statuses = self.store.reserve(key_array(*numbers), lengths, owner)
        return slots[slots >= 0], statuses.tolist()

    def end(self, slots: np.ndarray) -> None:
        self.store.publish(slots, np.zeros(len(slots), np.uint32), 0)
        check_invariants(self.store)

    def blocks(self) -> list[int]:
        """How many each owner has."""
        return [each.blocks for each in self.store.owner_figures()]

    def has(self, *numbers: int) -> list[bool]:
        statuses = self.store.exist(key_array(*numbers)) == KeyStatus.OK
        return [bool(each) for each in statuses]


@pytest.mark.parametrize(
    ("shares", "slots", "entitled"),
    [
        ([0.5, 0.29], 100, [21, 50, 29]),
        ([0.5, 0.5], 7, [1, 3, 3]),
        ([1.0], 10, [0, 10]),
        ([0.1, 0.1, 0.1], 2, [0, 1, 1, 1]),
        ([0.1] * 10, 30, [0, *[3] * 10]),
    ],
)
def test_shares_in_slots(shares: list[float], slots: int, entitled: list[int]) -> None:
    assert entitled_slots(shares, slots) == entitled


def test_who_is_above_gives_up_what_is_beyond_the_share() -> None:
    shared = Shared(lru_shares(SLOTS, [0.5]))
    shared.put(OTHERS, *range(SLOTS))
    assert shared.blocks() == [20, 0]
    shared.put(CALM, *range(100, 106))
    assert shared.blocks() == [14, 6]
    assert shared.has(5, 6) == [False, True]
    for number in range(106, 120):
        shared.put(CALM, number)
    assert shared.blocks() == [10, 10]
    assert shared.has(109, 110) == [False, True]


def test_a_share_is_safe_from_any_number_of_blocks_of_others() -> None:
    shared = Shared(lru_shares(SLOTS, [0.4]))
    shared.put(CALM, *range(100, 108))
    for first in range(0, 400, 10):
        shared.put(OTHERS, *range(first, first + 10))
    assert shared.blocks() == [12, 8]
    assert all(shared.has(*range(100, 108)))


def test_blocks_on_their_way_count_as_if_they_were_there() -> None:
    """Both owners have filled their shares. A batch evicts only its owner's blocks, although no new
    block is published before the last has its slot."""
    shared = Shared(lru_shares(SLOTS, [0.5, 0.5]))
    shared.put(CALM, *range(100, 110))
    shared.put(BUSY, *range(10))
    slots, _ = shared.begin(BUSY, *range(10, 18))
    assert shared.blocks() == [0, 10, 2]
    assert shared.policy.counted() == [0, 10, 10]
    more, _ = shared.begin(BUSY, 18, 19)
    assert shared.blocks() == [0, 10, 0]
    shared.end(slots)
    shared.store.abort(more)
    assert shared.blocks() == [0, 10, 8]
    assert shared.policy.counted() == [0, 10, 8]


def test_what_others_do_not_use_may_be_used() -> None:
    shared = Shared(lru_shares(SLOTS, [0.1, 0.1]))
    shared.put(CALM, *range(100, 130))
    assert shared.blocks() == [0, SLOTS, 0]
    shared.put(BUSY, *range(4))
    # Ten times the share against one and two thirds.
    assert shared.blocks() == [0, 16, 4]
    shared.put(OTHERS, *range(200, 220))
    assert shared.blocks() == [16, 2, 2]


def test_of_equals_who_asks_for_room_gives_it() -> None:
    """One block more, and the busy one has 14 of 10, as the others have 7 of 5."""
    shared = Shared(lru_shares(SLOTS, [0.25, 0.5]))
    shared.put(OTHERS, *range(7))
    shared.put(BUSY, *range(100, 113))
    shared.put(BUSY, 113)
    assert shared.blocks() == [7, 0, 13]


def test_without_anything_left_for_others_they_go_first() -> None:
    shared = Shared(lru_shares(SLOTS, [1.0]))
    shared.put(OTHERS, *range(SLOTS))
    shared.put(CALM, 100)
    assert shared.blocks() == [19, 1]
    shared.put(OTHERS, 50)
    assert shared.blocks() == [19, 1]
    shared.put(CALM, *range(101, 120))
    assert shared.blocks() == [0, 20]
    assert shared.put(OTHERS, 51) == [KeyStatus.NO_SPACE]
    shared.store.delete(key_array(100))
    assert shared.put(OTHERS, 51) == [KeyStatus.OK]
    assert shared.blocks() == [1, 19]


def test_the_next_tenant_loses_a_block_when_the_first_is_fully_pinned() -> None:
    shared = Shared(lru_shares(SLOTS, [0.25, 0.25]))
    shared.put(OTHERS, *range(15))
    shared.put(CALM, *range(100, 105))
    slots = shared.store.pin(key_array(*range(15)), 0)
    assert shared.put(OTHERS, 20) == [KeyStatus.NO_SPACE]
    assert shared.put(BUSY, 200, 201) == [KeyStatus.OK] * 2
    assert shared.blocks() == [15, 3, 2]
    shared.store.unpin(slots, shared.store.generations(slots))
    assert shared.put(BUSY, 202) == [KeyStatus.OK]
    assert shared.blocks() == [14, 3, 3]


def test_a_batch_that_is_longer_than_a_share_takes_nothing_of_anothers() -> None:
    shared = Shared(lru_shares(SLOTS, [0.5, 0.2]))
    shared.put(CALM, *range(100, 110))
    shared.put(OTHERS, *range(6))
    statuses = shared.put(BUSY, *range(200, 230))
    assert statuses == [KeyStatus.OK] * 4 + [KeyStatus.NO_SPACE] * 26
    assert shared.blocks() == [6, 10, 4]


def test_what_was_chosen_to_leave_counts_no_more() -> None:
    """Two of the busy one's are beyond its share; the batch goes on in turn after these."""
    shared = Shared(lru_shares(SLOTS, [0.5]))
    shared.put(CALM, *range(100, 108))
    shared.put(OTHERS, *range(12))
    leaving = choose_victims(shared.store.arrays, 4, ALL_BYTES)
    owners = shared.store.owners(leaving.slots).tolist()
    assert owners == [OTHERS] * 4
    assert shared.policy.counted() == [8, 8]
    assert shared.blocks() == [12, 8]
    further = choose_victims(shared.store.arrays, 2, ALL_BYTES)
    assert sorted(shared.store.owners(further.slots).tolist()) == [OTHERS, CALM]
    unpin_held(shared.store.arrays, leaving.slots, leaving.generations, True)
    unpin_held(shared.store.arrays, further.slots, further.generations, False)
    assert shared.policy.counted() == shared.blocks() == [8, 8]
    check_invariants(shared.store)


def test_room_is_not_made_ahead_by_who_is_within_its_share_while_others_are_beyond() -> None:
    """All that the others have beyond theirs is on its way."""
    shared = Shared(lru_shares(SLOTS, [0.5]))
    shared.put(CALM, *range(100, 108))
    slots, _ = shared.begin(OTHERS, *range(12))
    assert len(choose_victims(shared.store.arrays, 4, ALL_BYTES).slots) == 0
    shared.end(slots)
    leaving = choose_victims(shared.store.arrays, 2, ALL_BYTES)
    assert shared.store.owners(leaving.slots).tolist() == [OTHERS] * 2


def test_what_is_deleted_while_it_leaves_is_counted_once() -> None:
    shared = Shared(lru_shares(SLOTS, [0.5]))
    shared.put(CALM, 100, 101)
    leaving = choose_victims(shared.store.arrays, 1, ALL_BYTES)
    shared.store.delete(key_array(100, 101))
    assert shared.policy.counted() == [0, 0]
    unpin_held(shared.store.arrays, leaving.slots, leaving.generations, True)
    assert shared.policy.counted() == shared.blocks() == [0, 0]
    check_invariants(shared.store)


def test_figures_say_what_each_has_lost() -> None:
    shared = Shared(lru_shares(SLOTS, [0.5]))
    shared.put(OTHERS, *range(SLOTS))
    shared.put(CALM, 100, 101)
    shared.store.delete(key_array(19))
    figures = shared.store.owner_figures()
    assert [each.name for each in figures] == ["other", "tenant 1"]
    assert [each.entitled for each in figures] == [10, 10]
    assert [each.evicted for each in figures] == [2, 0]


def picky(number: int) -> tuple[Shared, PlainPolicy]:
    """A store of whose tenant the policy wants nothing, once it has been asked so often."""
    asked: list[int] = []

    def refuses(key: int) -> bool:
        asked.append(key)
        return len(asked) > number

    policy = PlainPolicy(renews=True, refuses=refuses)
    others: EvictionPolicy = PlainPolicy(renews=True, refuses=lambda _: False)
    owners = [Owner("other", 2, others), Owner("picky", 2, policy)]
    return Shared(TenantShares(4, owners), slots=4), policy


def test_a_policy_keeps_out_blocks_of_its_own_tenant() -> None:
    shared, _ = picky(2)
    assert shared.put(CALM, 1, 2) == [KeyStatus.OK] * 2
    assert shared.put(OTHERS, 11, 12) == [KeyStatus.OK] * 2
    assert shared.put(CALM, 3) == [KeyStatus.NO_SPACE]
    assert shared.put(OTHERS, 13) == [KeyStatus.OK]
    assert shared.blocks() == [2, 2]


def test_nothing_is_kept_out_while_slots_are_free() -> None:
    shared, _ = picky(0)
    assert shared.put(CALM, 1, 2, 3) == [KeyStatus.OK] * 3
    assert shared.blocks() == [0, 3]


def test_requests_are_told_to_the_policy_of_who_asks() -> None:
    policy = shares_of(["reuse", "lru", "reuse"], SLOTS, [0.2, 0.2])
    shared = Shared(policy)
    for owner, times in ((OTHERS, 1), (CALM, 3), (BUSY, 5)):
        for _ in range(times):
            shared.store.match(key_array(*range(4)), 0, owner)
    heard = [
        int(each.policy._state["request"][0])
        for each in policy.owners
        if isinstance(each.policy, ReusePolicy)
    ]
    assert heard == [1, 5]


def test_who_wants_to_know_of_no_request_is_told_of_none() -> None:
    assert lru_shares(4, [0.5]).calls.asked == 0
    assert shares_of(["lru", "reuse"], 4, [0.5]).calls.asked != 0


def test_each_policy_orders_its_own() -> None:
    """By order of use the oldest goes, by hand the first that was not read."""
    shared = Shared(shares_of(["lru", "clock"], 6, [0.5]), slots=6)
    shared.put(OTHERS, 1, 2, 3)
    shared.put(CALM, 11, 12, 13)
    for number in (1, 11):
        slots = shared.store.pin(key_array(number), 1)
        shared.store.unpin(slots, shared.store.generations(slots))
    shared.put(OTHERS, 4)
    shared.put(CALM, 14)
    shared.put(OTHERS, 5)
    shared.put(CALM, 15)
    assert shared.has(1, 2, 3) == [True, False, False]
    assert shared.has(11, 12, 13) == [True, False, False]
    assert sorted(shared.policy.ordered().tolist()) == list(range(6))


def test_a_policy_that_fails_is_told_of() -> None:
    failing = FailingPolicy()
    policy = TenantShares(4, [Owner("other", 2, failing), Owner("a", 2, FailingPolicy())])
    shared = Shared(policy, slots=4)
    shared.put(OTHERS, 1, 2, 3, 4)
    failing.broken = "victim"
    assert shared.put(CALM, 5) == [KeyStatus.OK]
    assert shared.store.stats().policy_faults == 1
    assert isinstance(shared.store.take_policy_fault(), ZeroDivisionError)


def test_a_store_without_shares_is_everybodys() -> None:
    store = BlockStore(capacity_blocks=4, block_bytes=BLOCK_BYTES, policy=FailingPolicy(), seed=1)
    slots, _ = store.reserve(key_array(1), np.array([BLOCK_BYTES]), CALM)
    assert store.owners(slots).tolist() == [OTHERS]
    assert store.owner_figures() == []
