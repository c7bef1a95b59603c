"""An expiry ends the copies of one side, and neither more nor less."""

from contextlib import suppress

import pytest

from kvlane.errors import ConversationUnavailableError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    CHAT,
    committed,
    drop_unconfirmed,
    heal,
    hold,
    part,
    records,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("use", ["commit", "read"])
@pytest.mark.parametrize("ttl_ms", [0, 1000], ids=["release", "refused hold"])
def test_the_expiry_of_a_side_that_is_cut_off_spares_the_one_in_use(use, ttl_ms, new_cluster):
    cluster = new_cluster(ADDRESSES, 2)
    first, keeper, _ = committed(cluster, 3, CHAT._replace(idle_s=90))
    part(cluster, first)
    if use == "commit":
        assert cluster.commit(keeper)
    with suppress(ConversationUnavailableError):
        hold(cluster, first, ttl_ms=ttl_ms)
    for _ in range(2):
        cluster.wait(50)
        tokens = cluster.count_tokens(keeper)
    assert not records(first)
    heal(cluster)
    assert cluster.count_tokens(keeper) == tokens > 0


@pytest.mark.parametrize("ttl_ms", [5000, 5080, 5160, 30_000, 30_120])
def test_a_copy_whose_lease_ends_late_expires_with_its_conversation(ttl_ms, new_cluster):
    cluster = new_cluster(ADDRESSES, 2)
    first, *_ = committed(cluster, 3, CHAT._replace(idle_s=20))
    hold(cluster, first, ttl_ms=ttl_ms)
    cluster.wait(40)
    assert not any(map(records, cluster.machines))


def test_an_expiry_ends_a_copy_that_is_older_than_the_kept_versions(new_cluster):
    cluster, chat = new_cluster(ADDRESSES, 2), CHAT._replace(idle_s=30)
    first, keeper, _ = committed(cluster, 3, chat)
    keeper.agent.kill()
    cluster.wait()
    assert all(cluster.commit(first, chat) for _ in range(18))
    cluster.wait(40)
    cluster.restart(keeper)
    cluster.wait(10)
    assert not any(map(records, cluster.machines))


def test_the_end_of_a_lease_undoes_no_drop(new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    hold(cluster, first, ttl_ms=50_000)
    part(cluster, first)
    drop_unconfirmed(cluster, keeper)
    cluster.share(copies=1)
    cluster.wait(40)
    heal(cluster)
    assert cluster.count_tokens(keeper) == 0
