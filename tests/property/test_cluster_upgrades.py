"""A fenced member harms no other, and the journal of an earlier release fences none too soon."""

import pytest

from dpu_agent.cluster.protocol.deletions.journal import DeletionJournal
from dpu_agent.cluster.protocol.membership.roster import Roster, rumor_of
from dpu_agent.cluster.protocol.membership.timing import TIMINGS
from dpu_agent.cluster.protocol.stamps import StampClock
from kvlane.cluster.v1.gossip_pb2 import Journal, Member
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    forget,
    part,
    retrieve_value,
    store_value,
)


@pytest.mark.slow
def test_a_fenced_member_stops_no_store(new_cluster):
    cluster = new_cluster(ADDRESSES, 2)
    first, second, fenced = cluster.start(3)
    part(cluster, fenced)
    forget(first, fenced)
    cluster.site.network.cuts.clear()
    cluster.wait(60)
    store_value(first)
    assert (fenced.agent.serves, retrieve_value(second)) == (False, b"value")


@pytest.mark.parametrize("horizon_ms", [50, 150])
def test_a_journal_without_stamps_is_fenced_only_by_its_age(horizon_ms):
    me, peer, clock = Member(boot=1, files_id=1), rumor_of(Member(boot=2, files_id=2)), StampClock()
    journal = DeletionJournal(me, [Journal(serial=1, current_until_ms=100)], 0, clock)
    for _ in range(2):
        clock.hear(7)
        journal.merge(peer, Journal(clock_ms=200, horizon_ms=horizon_ms, forgotten_for={1: 7}))
        journal.follow(Roster(me, TIMINGS["lan"]))
        assert journal.is_current == (horizon_ms < 100)
