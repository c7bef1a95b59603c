"""One member's crash in the middle of a call costs no acknowledged commit."""

from contextlib import suppress
from dataclasses import replace

import pytest

from dpu_agent.cluster.conversations import copies
from dpu_agent.cluster.conversations.agreement import Agreement
from dpu_agent.config import ConversationsConfig
from dpu_agent.conversations import ancestry, parcels
from dpu_agent.conversations.catalogue import OWN
from kvlane.errors import ConversationUnavailableError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    CHAT,
    committed,
    hold,
    records,
    with_and_without_etcd,
)
from tests.world.agents.chats import PROMPT, commit_rows
from tests.world.agents.crash import SingleCrash
from tests.world.agents.loop import MachineClock, VirtualLoop

pytestmark = pytest.mark.slow


def newest(machine):
    (record,) = records(machine, OWN)
    return machine.agent.tokens_of(record), record.facts.versions[-1].stamp


def commit(machine, token):
    """Append to the conversation that a member has, without a read."""
    tokens, base = newest(machine)
    request = CHAT.write_request([*tokens, token], len(tokens), base)
    request.draft = request.commit_id = token
    machine.agent.loop.wait_for(commit_rows(machine.agent, request, holds=False))


def fail_commits(cluster, machine, count):
    others = [each for each in cluster.machines if each is not machine]
    for other in others:
        other.disk.is_full = True
    for token in range(100, 100 + count):
        with pytest.raises(ConversationUnavailableError, match="may or may not last"):
            commit(machine, token)
    for other in others:
        other.disk.is_full = False


def keep_versions(cluster, count):
    cluster.site.config = replace(cluster.site.config, conversations=ConversationsConfig(count))


def owners(cluster):
    return [each for each in cluster.machines for _ in records(each, OWN)]


@with_and_without_etcd
@pytest.mark.parametrize(("failures", "commits"), [(1, 0), (1, 1), (3, 0), (3, 1)])
def test_failed_commits_give_way_and_leave_no_fork(failures, commits, etcd, new_cluster):
    dying, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2, etcd), 3)
    fail_commits(cluster, dying, failures)
    dying.agent.kill()
    cluster.wait()
    assert cluster.count_tokens(keeper) == 2
    for _ in range(commits):
        commit(keeper, 200)
    cluster.restart(dying)
    cluster.wait(60)
    assert [newest(each)[0] for each in owners(cluster)] == [[PROMPT, 1, *[200] * commits]]
    assert not any(each.agent.causes() for each in cluster.machines)


def test_an_acknowledged_commit_wins_if_only_its_replica_is_left(new_cluster):
    dying, keeper, *_ = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    fail_commits(cluster, dying, 3)
    dying.agent.kill()
    cluster.wait()
    assert cluster.count_tokens(keeper) == 2
    commit(keeper, 200)
    keeper.agent.kill()
    cluster.restart(dying)
    cluster.wait(60)
    cluster.machines.remove(keeper)
    assert [newest(each)[0] for each in owners(cluster)] == [[PROMPT, 1, 200]]


@with_and_without_etcd
@pytest.mark.parametrize(("versions", "failures"), [(1, 1), (1, 3), (2, 2)])
@pytest.mark.parametrize("commits", [0, 1])
def test_failed_commits_that_fill_the_kept_versions_give_way(
    versions, failures, commits, etcd, new_cluster
):
    keep_versions(cluster := new_cluster(ADDRESSES, 2, etcd), versions)
    first, dying, _ = committed(cluster, 3)
    first.agent.kill()  # a side remembers the version with which it has arrived
    cluster.wait()
    assert cluster.count_tokens(dying) == 2
    cluster.restart(first)
    cluster.wait(60)
    assert owners(cluster) == [dying]
    fail_commits(cluster, dying, failures)
    dying.agent.kill()
    cluster.wait()
    assert cluster.count_tokens(first) == 2
    (keeper,) = (each for each in cluster.machines if each is not dying and records(each, OWN))
    for _ in range(commits):
        commit(keeper, 200)
    cluster.restart(dying)
    cluster.wait(60)
    assert [newest(each)[0] for each in owners(cluster)] == [[PROMPT, 1, *[200] * commits]]
    assert not any(each.agent.causes() for each in cluster.machines)


def test_an_acknowledged_version_is_kept_until_the_next_one_is_acknowledged(new_cluster):
    def numbers():
        return [each.number for each in records(owner, OWN)[0].facts.versions]

    keep_versions(cluster := new_cluster(ADDRESSES, 2), 1)
    owner, *_ = committed(cluster, 3)
    fail_commits(cluster, owner, 3)
    assert numbers() == [1, 4]
    cluster.wait()
    commit(owner, 200)
    assert numbers() == [5]


def test_the_hold_of_a_side_with_failed_commits_stays(new_cluster):
    dying, keeper, third = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    fail_commits(cluster, dying, 1)
    keeper.disk.is_full = third.disk.is_full = True
    with pytest.raises(ConversationUnavailableError, match="may or may not last"):
        hold(cluster, dying, "lease")
    dying.agent.kill()
    keeper.disk.is_full = third.disk.is_full = False
    cluster.wait()
    assert cluster.count_tokens(keeper) == 2
    cluster.restart(dying)
    cluster.wait(60)
    (owner,) = owners(cluster)
    assert newest(owner)[0] == [PROMPT, 1]
    assert list(records(owner, OWN)[0].facts.leases) == ["lease"]


@pytest.mark.parametrize("is_planted", [False, True], ids=["product", "planted"])
def test_an_outdated_side_acknowledges_no_commit(is_planted, new_cluster, monkeypatch):
    if is_planted:
        monkeypatch.setattr(copies, "outranks", lambda *_: False)
    first, keeper, *_ = committed(cluster := new_cluster(ADDRESSES, 2), 5)
    first.agent.loop.pause()
    cluster.wait()
    assert cluster.count_tokens(keeper) == 2
    commit(keeper, 200)
    first.agent.loop.resume()
    is_acknowledged = False
    with suppress(ConversationUnavailableError):
        commit(first, 100)
        is_acknowledged = True
    assert is_acknowledged == is_planted
    cluster.wait(60)
    assert len(owners(cluster)) == 1 + is_planted
    assert is_planted or newest(owners(cluster)[0])[0] == [PROMPT, 1, 200]


def faults_of_crash(cluster, seed):
    hosts, network = cluster._hosts, cluster.site.network
    hosts.rng.seed(seed)
    crash = SingleCrash(cluster, hosts)
    loop = VirtualLoop(network, MachineClock(network, hosts.rng), hosts.rng)
    loop.wait_for(crash.play())
    cluster.wait(30)
    loop.wait_for(crash.check())
    return hosts.faults


@with_and_without_etcd
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.hard), *range(1, 8)])
def test_each_writer_keeps_what_it_has_committed_or_read(seed, etcd, new_cluster):
    copy_count = 2 + (seed % 4 == 3)
    cluster = new_cluster(ADDRESSES, copy_count, etcd)
    cluster.start(copy_count + 1 + seed % 2)
    assert faults_of_crash(cluster, seed) == []


def count_every_version(record):
    return ancestry.Standing(ancestry.number_of(record), True)


async def tell_nobody(*_):
    pass


PLANTED = {
    "a failed commit counts": {
        (ancestry, "standing_of"): count_every_version,
        (parcels, "standing_of"): count_every_version,
    },
    "a drop is journaled before the replicas have it": {(Agreement, "_tell_keepers"): tell_nobody},
}


@pytest.mark.parametrize("fault", PLANTED)
def test_the_checker_finds_a_planted_fault_within_20_crashes(fault, new_cluster, monkeypatch):
    for (owner, name), planted in PLANTED[fault].items():
        monkeypatch.setattr(owner, name, planted)
    (cluster := new_cluster(ADDRESSES, 2)).start(3)
    faults = (each for seed in range(20) for each in faults_of_crash(cluster, seed))
    assert any("displaces an acknowledged commit" in each for each in faults)
