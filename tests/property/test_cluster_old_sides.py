"""A side that returns from a snapshot or a long stop neither ends nor hides newer commits."""

from itertools import count

import pytest

from dpu_agent.backup.restored_conversations import BackupContents, RestoredConversations
from dpu_agent.conversations import parcels
from dpu_agent.conversations.catalogue import OWN
from dpu_agent.conversations.ledger import new_record
from kvlane.control.v1.conversations_pb2 import ConversationHold
from kvlane.errors import StaleVersionError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    CHAT,
    committed,
    drop_unconfirmed,
    heal,
    part,
    records,
)

pytestmark = pytest.mark.slow


def forks(cluster):
    running = [each for each in cluster.machines if each.agent.serves]
    return [e.facts.name for each in running for e in records(each, OWN) if e.facts.is_rival]


def test_a_dropped_fork_does_not_return_with_its_old_replica(new_cluster):
    first, keeper, winner, _ = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    part(cluster, first, keeper)
    assert all(cluster.commit(winner) for _ in range(3))
    keeper.agent.kill()
    cluster.site.network.cuts.clear()
    cluster.wait(60)
    (name,) = forks(cluster)
    drop_unconfirmed(cluster, first, CHAT._replace(name=name))
    cluster.restart(keeper)
    heal(cluster)
    assert set(map(cluster.count_tokens, cluster.machines)) == {4}


def test_a_snapshot_does_not_expire_a_conversation_that_is_being_read(new_cluster):
    cluster = new_cluster(ADDRESSES, 2)
    first, _, third = committed(cluster, 3, CHAT._replace(idle_s=60))
    assert cluster.commit(first, CHAT._replace(idle_s=60))
    snapshot = first.disk.copied_to(cluster.new_folder())
    for _ in range(4):
        cluster.wait()
        assert cluster.count_tokens(first) == 3
    cluster.replace_disk(first, snapshot)
    cluster.restart(first)
    cluster.wait(15)
    assert cluster.count_tokens(third) == 3


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_replica_with_a_commit_that_a_snapshot_lacks_becomes_a_fork(is_rolled_back, new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    cluster.wait()
    snapshot = first.disk.copied_to(cluster.new_folder())
    assert cluster.commit(first)
    keeper.agent.kill()
    if is_rolled_back:
        cluster.replace_disk(first, snapshot)
    cluster.restart(first)
    cluster.wait()
    assert all(cluster.commit(first) for _ in range(20))
    cluster.restart(keeper)
    cluster.wait(40)
    assert len(forks(cluster)) == is_rolled_back


@pytest.mark.parametrize("writer", ["move", "restore", "hold", "fork"])
def test_a_replica_that_has_just_taken_over_is_not_overwritten(writer, new_cluster):
    first, keeper, _ = committed(new_cluster(ADDRESSES, 2), 3)
    ledger, (record,) = keeper.agent.keeper.ledger, records(first)
    parcels.promote(ledger, record.facts.id, False, 0)
    (promoted,) = records(keeper)
    new = new_record(record.facts.namespace, record.scope, record.facts.name, 0)
    if writer == "move":
        assert not parcels.unpack(ledger, parcels.pack(first.agent.keeper.ledger, record))
    elif writer == "restore":
        restored = RestoredConversations(BackupContents(), "", keeper.agent.keeper, ())
        assert not restored._add(new, 1.0)
    elif writer == "hold":
        with pytest.raises(StaleVersionError):
            ledger.hold(new, ConversationHold(ttl_ms=1), 0)
    else:
        with pytest.raises(StaleVersionError):
            ledger.branch(new, promoted.tips[-1], b"stamp", 0)
    assert records(keeper) == [promoted]


@pytest.mark.parametrize("step", range(1, 5))
@pytest.mark.parametrize("reader", [1, 2], ids=["at the replica", "elsewhere"])
def test_a_read_finds_a_replica_that_takes_over_at_any_step(reader, step, new_cluster):
    first, second, _ = machines = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    (record,), keeper = records(first), second.agent.keeper
    first.agent.keeper.ledger.remove([record])
    run, steps = keeper.run, count(1)

    async def run_after_takeover(*work):
        if next(steps) == step:
            parcels.promote(keeper.ledger, record.facts.id, False, keeper.now_ms())
        return await run(*work)

    keeper.run = run_after_takeover
    assert cluster.count_tokens(machines[reader]) == 2
