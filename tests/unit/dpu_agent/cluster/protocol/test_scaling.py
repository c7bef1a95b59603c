"""The recommended number of members follows the load, and does not oscillate."""

import itertools
from random import Random

import pytest

from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.cluster.protocol.membership.roster import ALIVE, DEAD, LEFT, Roster, rumor_of
from dpu_agent.cluster.protocol.membership.timing import TIMINGS
from dpu_agent.cluster.protocol.scaling import ScalingRule, counted_members
from dpu_agent.cluster.protocol.settings import SharedSettings
from kvlane.cluster.v1.gossip_pb2 import Load, Member

SHARED = SharedSettings(scaling_window_s=30)
SIGNALS = {
    "lanes are busy": lambda part: Load(busy=min(0.6 * part, 1)),
    "blocks are evicted": lambda part: Load(evicted_age_s=300 / part, turnover_s=300 / part),
    "persistent and held": lambda part: Load(kept=0.7 * part),
}
"""A member's load when it carries so many times its target."""


def follow(demands, signal, members=2, shared=SHARED):
    """Return the size in each second, if an operator follows the advice at once."""
    rule, sizes = ScalingRule(), []
    for second, demand in enumerate(demands):
        advice = rule.advise(members, [signal(demand / members)] * members, shared, second * SECOND)
        sizes.append(members := advice.members)
    return sizes


def changes(sizes):
    return [size for size, _ in itertools.groupby(sizes)]


@pytest.mark.parametrize("cause", SIGNALS)
def test_a_fourfold_load_grows_the_cluster_and_its_end_shrinks_it_one_by_one(cause):
    sizes = changes(follow([1.4] * 60 + [5.6] * 100 + [0.7] * 300, SIGNALS[cause]))
    assert sizes[-5:] == [6, 5, 4, 3, 2]
    assert sizes[:-4] == sorted(sizes[:-4])
    rule, loads = ScalingRule(), [SIGNALS[cause](1.5)] * 2
    *_, advice = (rule.advise(2, loads, SHARED, second * SECOND) for second in range(9))
    assert (advice.members, cause in advice.reason) == (3, True)


@pytest.mark.slow
@pytest.mark.parametrize("cause", SIGNALS)
@pytest.mark.parametrize("members", [2, 5, 12])
def test_no_steady_load_with_noise_makes_the_size_go_up_and_down(cause, members):
    for tenths in range(5, 100, 3):
        rng = Random(tenths)
        demands = [tenths / 10 * rng.uniform(0.9, 1.1) for _ in range(500)]
        sizes = changes(follow(demands, SIGNALS[cause], members))
        assert sizes in (sorted(sizes), sorted(sizes, reverse=True)), tenths


def test_a_short_peak_changes_nothing():
    assert changes(follow([1] * 40 + [9] * 4 + [1] * 40, SIGNALS["lanes are busy"])) == [2]


def test_tiers_that_are_filling_fast_keep_their_members_before_they_evict():
    assert changes(follow([4] * 99, lambda part: Load(turnover_s=300 / part), 4)) == [4]


def test_the_least_size_keeps_all_copies_while_one_member_restarts():
    shared = SharedSettings(copies=3, scaling_window_s=5)
    assert changes(follow([0.1] * 99, SIGNALS["lanes are busy"], 6, shared)) == [6, 5, 4]
    assert ScalingRule().advise(1, [], shared, 0).members == 4


@pytest.mark.parametrize(("part", "sizes"), [(0.1, [4]), (1.2, [4]), (9, [4, 5])])
def test_a_cluster_with_a_member_down_does_not_shrink(part, sizes):
    rule, loads = ScalingRule(), [SIGNALS["persistent and held"](part)] * 3
    advice = [rule.advise(3, loads, SHARED, second * SECOND, down=1) for second in range(99)]
    assert changes(each.members for each in advice) == sizes


@pytest.mark.parametrize(
    ("others", "wanted", "counted"),
    [
        ({"b": {"state": DEAD}}, 2, "ab"),
        ({"b": {"state": LEFT, "files_id": 0}}, 2, "ab"),
        ({"b": {"draining": True}}, 2, "ab"),
        ({"b": {"draining": True, "leaves": True}}, 2, "a"),
        ({"b": {"state": LEFT, "forgotten_files": 7}}, 2, "a"),
        ({"b": {"state": DEAD}, "c": {}}, 2, "ac"),
        ({"b": {"state": DEAD}, "c": {}}, 3, "abc"),
        ({"b": {"state": DEAD, "files_id": 7}, "c": {"files_id": 7}}, 3, "ac"),
        ({"b": {}, "c": {"state": DEAD}}, 3, "ab"),
    ],
)
def test_a_member_counts_until_it_leaves_or_is_replaced(others, wanted, counted):
    roster = Roster(Member(address="a", boot=1), TIMINGS["lan"])
    for address, facts in others.items():
        alive = rumor_of(Member(address=address, boot=ord(address), state=ALIVE))
        roster.hear([alive.raw, alive.but(incarnation=1, **facts).raw], 0)
    assert counted_members(roster, ["a", "b"], wanted) == list(counted)
