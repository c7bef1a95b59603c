"""A drop leaves a tombstone in etcd for the members that have not heard of it."""

import pytest

from dpu_agent.features.cluster.heads import Head
from kvlane.errors import ConversationUnavailableError
from tests.support.operated_cluster import ADDRESSES, ETCD, committed, part, records

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("rival", [None, Head(b"ab", "other")], ids=["clean-up", "commit"])
def test_a_drop_fails_for_a_racing_commit_but_not_for_a_clean_up(rival, new_cluster):
    first, _, third = committed(cluster := new_cluster(ADDRESSES, 2, ETCD), 3)
    part(cluster, third)
    heads, (record,) = first.agent.keeper.members.copies.heads, records(first)

    async def replace_after_rival(conversation, former, new):
        del heads.replace
        assert await heads.replace(conversation, former, rival)
        return await heads.replace(conversation, former, new)

    heads.replace = replace_after_rival
    if rival:
        with pytest.raises(ConversationUnavailableError, match="commits meanwhile"):
            cluster.change(first, drop=True)
    else:
        cluster.change(first, drop=True)
    assert bool(first.agent.loop.wait_for(heads.get(record.facts.id)).dropped_at) == (not rival)
