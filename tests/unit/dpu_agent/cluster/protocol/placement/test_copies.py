"""The rules for copies: how many are enough, who gets them, and when a repair is due."""

from collections import Counter
from itertools import product

import pytest

from dpu_agent.cluster.protocol.limits import RESTART_GRACE_NS, SECOND
from dpu_agent.cluster.protocol.membership.roster import ALIVE, DEAD, LEFT, rumor_of
from dpu_agent.cluster.protocol.placement.copies import Copying, CopyPlan, RepairSchedule
from kvlane.cluster.v1.gossip_pb2 import Member


def member(boot, zone="", **facts):
    known = {"files_id": boot, "capacity_bytes": 1, "state": ALIVE} | facts
    return rumor_of(Member(address=f"m{boot}", boot=boot, zone=zone, **known))


def plan_of(zones, copies):
    return CopyPlan([member(boot, zone) for boot, zone in enumerate(zones, 1)], copies)


def plan_on(places, copies):
    """Each place is a zone's letter and a machine's; a member of 0.3.0 has only the first."""
    listed = enumerate(places.split(), 1)
    return CopyPlan([member(boot, at[0], machine_name=at[1:]) for boot, at in listed], copies)


def spread(plan, candidates, answers=None):
    """Copy one block from member 1; return the copying and the members that were asked."""
    copying, asked = Copying(plan, candidates, [{1}]), []
    while offers := copying.offers():
        for boot, positions in offers.items():
            asked.append(boot)
            copying.note(boot, positions, (answers or {}).get(boot, [True]))
    return copying.are_enough().tolist(), asked


@pytest.mark.parametrize(
    ("zones", "copies", "asked"),
    [("aaaa", 2, [2]), ("aaab", 2, [4]), ("aabb", 3, [3, 2]), ("aabc", 3, [3, 4]), ("ab", 1, [])],
)
def test_copies_go_to_new_zones_first(zones, copies, asked):
    assert spread(plan_of(zones, copies), range(2, len(zones) + 1)) == ([True], asked)


@pytest.mark.parametrize(
    ("places", "copies", "asked"),
    [
        pytest.param("aX aX aY aY", 2, [3], id="one zone"),
        pytest.param("aX aX aX", 2, [2], id="one machine"),
        pytest.param("aX aX aX aY", 3, [4, 2], id="fewer machines than copies"),
        pytest.param("aX aY bZ", 2, [3], id="zones first"),
        pytest.param("aX aX bY bY bZ", 3, [3, 5], id="fewer zones than copies"),
        pytest.param("aX aY bX bY", 2, [4], id="zones across machines"),
        pytest.param("aX aY bX", 2, [3, 2], id="no member has both"),
        pytest.param("a a a", 3, [2, 3], id="only 0.3.0"),
        pytest.param("aX aX a aY", 2, [3], id="0.3.0 takes its part"),
    ],
)
def test_copies_go_to_new_machines_after_new_zones(places, copies, asked):
    plan = plan_on(places, copies)
    assert spread(plan, range(2, len(plan.members) + 1)) == ([True], asked)


@pytest.mark.parametrize("copies", [2, 3])
def test_machines_within_zones_need_no_further_copy(copies):
    for places in product(["aX", "aY", "bZ"], repeat=4):
        takers = plan_on(" ".join(places), copies).takers({1}, iter(range(1, 5)))
        taken = {places[boot - 1] for boot in (1, *takers)}
        assert (len(takers), len(taken)) == (copies - 1, min(copies, len(set(places))))
        assert {each[0] for each in taken} == {each[0] for each in places}


def test_a_copy_on_the_same_machine_acknowledges_a_write_and_is_left_to_a_repair():
    plan = plan_on("aX aX aY", 2)
    assert spread(plan, [2, 3], {3: None}) == ([False], [3, 2])
    assert (plan.has_count({1, 2}), plan.takers({1, 2}, [3])) == (True, [3])


def test_members_without_a_machine_share_none_and_set_off_no_copy():
    plan = plan_on("aX aX a a", 2)
    assert (plan.machines, plan.is_enough({1, 2}), plan.is_enough({3, 4})) == (3, True, True)
    plan = plan_on("aX aX a a aY", 2)
    assert (plan.is_enough({3, 4}), plan.takers({1, 2}, [3, 4, 5])) == (True, [5])


@pytest.mark.parametrize("places", ["aX " * 64, "aX aY " * 32], ids=["one", "two"])
def test_a_batch_looks_at_few_of_many_members_on_few_machines(places):
    candidates = iter(range(2, 65))
    assert (plan_on(places, 2).takers({1}, candidates), next(candidates)) == ([2], 3)


@pytest.mark.parametrize("refusal", [None, [False]])
def test_the_next_member_stands_in_for_one_that_refuses(refusal):
    assert spread(plan_of("aaa", 2), [2, 3], {2: refusal}) == ([True], [2, 3])


def test_a_copy_in_the_same_zone_is_not_enough_while_another_zone_is_there():
    assert spread(plan_of("aab", 2), [2, 3], {3: None}) == ([False], [3, 2])


def test_a_block_is_offered_to_a_few_members_only():
    enough, asked = spread(plan_of("a" * 99, 2), range(2, 100), dict.fromkeys(range(100)))
    assert (enough, len(asked)) == ([False], 5)


@pytest.mark.parametrize("facts", [{"files_id": 0}, {"draining": True}, {"withholds": True}])
def test_a_member_that_may_not_keep_a_copy_does_not_count(facts):
    assert not CopyPlan([member(1), member(2, **facts)], 2).is_enough({1, 2})


def test_batches_spread_over_the_members_by_their_capacity():
    plan = CopyPlan([member(1), member(2), member(3, capacity_bytes=2)], 2)
    firsts = Counter(plan.ranked(number * 7919)[0] for number in range(2000))
    assert [round(firsts[boot] / 500) for boot in (1, 2, 3)] == [1, 1, 2]


@pytest.mark.parametrize("facts", [{"state": LEFT}, {"draining": True}, {"withholds": True}])
def test_a_death_is_repaired_at_once_and_a_restart_after_its_grace(facts):
    schedule = RepairSchedule(0)
    schedule.begin(now := 100 * SECOND)
    schedule.note_member(member(1), member(1, **facts), now)
    assert schedule.due_at == now + RESTART_GRACE_NS
    schedule.note_member(member(2), member(2, state=DEAD), now)
    assert schedule.due_at == now


def test_a_repair_that_is_stuck_is_tried_ever_more_rarely():
    schedule, now, pauses = RepairSchedule(0), 0, []
    for _ in range(12):
        schedule.begin(now)
        schedule.end(5, now)
        pauses.append((schedule.due_at - now) // SECOND)
        now = schedule.due_at
    assert (pauses[:3], pauses[-1], schedule.is_patient) == ([4, 8, 16], 600, False)


def test_a_batch_looks_at_few_of_many_members_and_still_finds_a_rare_zone():
    plan, seen = plan_of("ab" * 512, 2), []
    assert list(plan.in_order(7)) == plan.ranked(7)
    candidates = (seen.append(boot) or boot for boot in plan.in_order(7))
    assert plan.takers({1}, candidates) == [next(e for e in plan.ranked(7) if e % 2 == 0)]
    assert len(seen) <= 16
    plan = plan_of("a" * 1023 + "b", 2)
    assert plan.takers({1}, plan.in_order(7)) == [1024]


@pytest.mark.parametrize("cause", ["routine", "lacking", "overdue"])
def test_only_a_routine_repair_ends_for_a_restart(cause):
    schedule = RepairSchedule(0)
    first, second = (rumor_of(Member(boot=n, files_id=n, state=ALIVE)) for n in (1, 2))
    if cause == "overdue":
        schedule.note_member(first, first.but(state=LEFT), 0)
    schedule.end(int(cause == "lacking"), 0)
    schedule.begin(now := schedule.due_at)
    schedule.note_member(second, second.but(state=LEFT), now)
    assert schedule.gives_way == (cause == "routine")
