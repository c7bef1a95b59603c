"""A failure is a condition only while it lasts."""

from __future__ import annotations

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.cluster.protocol.membership.roster import Roster
from dpu_agent.cluster.protocol.membership.timing import Timing
from dpu_agent.cluster.protocol.settings import Quota, SharedSettings, differing_names
from dpu_agent.cluster.transport.troubles import GRACE_S, MOST_SUBJECTS, REFUSED, Troubles
from kvlane.cluster.v1.gossip_pb2 import Member


def test_a_failure_counts_when_it_is_seen_again_after_its_grace() -> None:
    now_s = 0.0
    troubles = Troubles(lambda: now_s)
    troubles.note(REFUSED, "a", "first")
    now_s = GRACE_S[REFUSED]
    assert troubles.causes() == {}
    troubles.note(REFUSED, "a", "second")
    assert troubles.causes() == {REFUSED: "second"}
    troubles.end(REFUSED, "a")
    troubles.note(REFUSED, "a", "third")
    assert troubles.causes() == {}


def test_callers_are_limited_in_number_and_in_time() -> None:
    now_s = 0.0
    troubles = Troubles(lambda: now_s)
    for now_s in 0.0, GRACE_S[REFUSED]:  # noqa: B007 - the clock reads it
        for number in range(2 * MOST_SUBJECTS):
            troubles.note(REFUSED, str(number), str(number), lasts_s=60)
    assert troubles.causes() == {REFUSED: f"0; 1; 2; {MOST_SUBJECTS - 3} more"}
    now_s += 60
    assert troubles.causes() == {}


def test_every_trouble_has_a_remedy() -> None:
    assert GRACE_S.keys() <= REMEDIES.keys()


def test_sums_name_the_settings_that_differ() -> None:
    quotas = {"a": Quota(0.25), "b": Quota(0.5)}
    ours = SharedSettings(quotas=quotas).sums()
    assert differing_names(ours, SharedSettings(quotas=dict(reversed(quotas.items()))).sums()) == []
    assert differing_names(ours, SharedSettings(directory_replicas=3).sums()) == [
        "directory_replicas",
        "quotas",
    ]
    assert differing_names(ours, []) == [], "a member of an older release sends none"


def test_a_twin_overrules_a_member_again_and_again_and_its_former_start_once() -> None:
    former, twin, ours = (Roster(Member(address="a:1", boot=b), Timing()) for b in (1, 2, 3))
    former.announce(0, incarnation=5)
    for _ in range(4):
        ours.hear([former.me.raw], 0)
        twin.hear([ours.me.raw], 0)
        ours.hear([twin.me.raw], 0)
    assert ours.overruled == {1: 1, 2: 4}
