"""A fault that lasts stops neither writers nor the repair of another member's loss."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from dpu_agent.cluster.fetching.checkup import Checkup
from dpu_agent.cluster.fetching.transport_choice import TransportChoice
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import MS, SECOND
from dpu_agent.cluster.protocol.membership.timing import TIMINGS
from dpu_agent.cluster.protocol.placement.copies import RepairSchedule
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.replication import copies
from dpu_agent.offload.key_directory import KeyDirectory
from kvlane.capsule import KeyStatus
from kvlane.errors import ConversationUnavailableError
from tests.support.cluster.operated_cluster import ADDRESSES, KEY, hold, stop
from tests.world.agents.chats import Chat
from tests.world.agents.hosts import PLAIN, SECRET, key_of

pytestmark = pytest.mark.slow


def etcd_is_away(cluster, _machine):
    cluster.site.etcd.unreachable_from |= {each.host for each in cluster.machines}


def a_link_is_broken(cluster, machine):
    ends = cluster.machines[0], machine
    cluster.site.network.cuts.append(tuple(frozenset([each.host]) for each in ends))


def a_disk_is_full(_cluster, machine):
    machine.disk.is_full = True


def a_clock_is_far_off(_cluster, machine):
    machine.clock.skew_ms += 3 * 86_400_000


def count_records(machines, name):
    catalogues = [each.agent.keeper.ledger.catalogue for each in machines]
    return sum(record.facts.name == name for each in catalogues for record in each.records("1"))


@pytest.mark.parametrize(
    "fault", [etcd_is_away, a_link_is_broken, a_disk_is_full, a_clock_is_far_off]
)
def test_blocks_and_conversations_get_new_replicas(fault, new_cluster):
    cluster = new_cluster(ADDRESSES, 2, ("etcd:2379",))
    first, second, lost, faulty = cluster.start(4)
    keys, names = [key_of(PLAIN, number) for number in range(1, 13)], "abcdefghijkl"
    for key, name in zip(keys, names, strict=True):
        assert cluster.call(first, "store", {key: key}, persistent=True) == KeyStatus.OK
        assert cluster.commit(first, Chat(PLAIN, name))
        assert cluster.commit(lost, Chat(PLAIN, name.upper()))  # a replica must take over
    assert any(key in lost.disk.blocks for key in keys)
    assert any(count_records([lost], name) for name in names)
    fault(cluster, faulty)
    cluster.delete(first)  # a member that misses it is asked again and again
    cluster.wait()
    lost.agent.kill()
    cluster.wait(150)
    left = first, second, faulty
    assert all(sum(key in each.disk.blocks for each in left) >= 2 for key in keys)
    assert all(count_records(left, name) >= 2 for name in names)
    if any(count_records(left, name) < 2 for name in names.upper()):
        assert "copies_missing" in first.agent.causes()


def test_only_one_commit_waits_long_for_a_replica_behind_a_broken_link(new_cluster):
    first, *_, faulty = (cluster := new_cluster(ADDRESSES, 2, ("etcd:2379",))).start(3)
    chats, network = [Chat(PLAIN, name) for name in "abcdefgh"], cluster.site.network
    assert all(cluster.commit(first, chat) for chat in chats)
    assert sum(count_records([faulty], chat.name) for chat in chats) > 1
    a_link_is_broken(cluster, faulty)
    waits_s = []
    for chat in chats:
        began_ns = network.now
        assert cluster.commit(first, chat)
        waits_s.append((network.now - began_ns) / SECOND)
    *others_s, longest_s = sorted(waits_s)
    assert longest_s < 20
    assert max(others_s) < 3


def test_a_broken_link_is_named_and_then_delays_no_store(new_cluster):
    first, _, faulty = (cluster := new_cluster(ADDRESSES, 2)).start(3)
    assert cluster.commit(faulty)
    address, network = faulty.agent.member.node.mail.address, cluster.site.network
    edge = first.agent.member.edge
    checkup = Checkup(edge, TransportChoice(edge, {"udp": None}), (), TIMINGS["local"])
    a_link_is_broken(cluster, faulty)
    first.agent.loop.create_task(checkup.keep_checking())
    cluster.wait(40)
    assert f"{address} answers other nodes" in checkup.causes()["cluster_port_blocked"]
    began_ns = network.now
    for key in (key_of(PLAIN, number) for number in range(8)):
        assert cluster.call(first, "store", {key: key}, persistent=True) == KeyStatus.OK
    with pytest.raises(ConversationUnavailableError, match=f"cannot reach {address}"):
        cluster.count_tokens(first)
    assert network.now - began_ns < 3 * SECOND
    network.cuts.clear()
    assert cluster.count_tokens(first) == 2


def test_a_store_does_not_count_a_replica_that_is_lost_while_it_waits(new_cluster):
    first, lost, slow = (cluster := new_cluster(ADDRESSES, 3)).start(3)
    a_link_is_broken(cluster, slow)
    agent, key = first.agent, key_of(PLAIN, 0)
    storing = agent.lane.store(agent.session(PLAIN), {key: key}, persistent=True)
    task = agent.loop.create_task(storing)
    cluster.wait(1)
    assert key in lost.disk.blocks
    cluster.renew_disk(lost)
    cluster.wait(3)
    cluster.site.network.cuts.clear()
    cluster.wait(5)
    assert task.result() == [KeyStatus.NOT_PERSISTENT]


def test_a_repair_does_not_make_hosts_miss_the_blocks_of_a_busy_member(new_cluster):
    machines = (cluster := new_cluster(ADDRESSES, 1)).start(2)
    asker, busy = (each.agent for each in machines)
    assert cluster.store(machines[1]) == KeyStatus.OK
    cluster.wait(1)
    network = cluster.site.network
    busy.loop.pause()
    network.at(network.now + 300 * MS, busy.loop.resume)
    asker.loop.create_task(asker.member.edge.search(Search.count_keepers, rows_of(KEY)))
    network.run(200 * MS)
    assert cluster.retrieve(machines[0]) == KEY


def test_cached_blocks_without_their_data_key_make_no_replica(new_cluster, tmp_path):
    first, second = (cluster := new_cluster(ADDRESSES, 2)).start(2)
    assert cluster.commit(first, Chat(SECRET, "chat", is_held=False))
    places = {"key_directory": "other keys", "master_key_file": "other master"}
    places = {setting: str(tmp_path / name) for setting, name in places.items()}
    offload = replace(cluster.site.config.offload, **places)
    cluster.site.config = replace(cluster.site.config, offload=offload)
    KeyDirectory(offload).prepare(may_create_master=True)
    keyless, keys = cluster.start(1)[0].agent, rows_of(b"".join(first.disk.blocks))
    keyless.loop.wait_for(keyless.keeper.members.fetch(keys, SECRET))
    assert keyless.loop.wait_for(keyless.parts.blocks.try_to_keep(keys)).all()
    second.agent.kill()
    cluster.wait(40)
    assert "copies_missing" in first.agent.causes()


def test_a_running_repair_does_not_copy_the_replicas_of_a_restarting_member(new_cluster):
    first, *others = (cluster := new_cluster(ADDRESSES, 2)).start(3)
    assert cluster.store(first) == KeyStatus.OK
    empty, keeper = sorted(others, key=lambda each: KEY in each.disk.blocks)
    stop(keeper)
    cluster.wait(2)
    first.agent.loop.wait_for(first.agent.member._repair_blocks())
    assert KEY not in empty.disk.blocks
    cluster.wait(305)
    assert KEY in empty.disk.blocks


def test_a_repair_that_gives_way_counts_the_blocks_of_its_running_jobs(new_cluster, monkeypatch):
    first, keeper = (cluster := new_cluster(ADDRESSES, 2)).start(2)
    blocks = {key_of(PLAIN, number): KEY for number in range(2)}
    assert cluster.call(first, "store", blocks, persistent=True) == KeyStatus.OK
    stop(keeper)
    cluster.wait(2)
    answers = iter([False, True])
    monkeypatch.setattr(copies, "MAX_KEYS_PER_CAPSULE", 1)
    monkeypatch.setattr(RepairSchedule, "gives_way", property(lambda _: next(answers)))
    assert first.agent.loop.wait_for(first.agent.member._repair_blocks()) == 1


@pytest.mark.parametrize("lack", ["member", "room"])
@pytest.mark.parametrize("data", ["block", "conversation", "held conversation"])
def test_a_repair_that_cannot_make_a_replica_backs_off(data, lack, new_cluster):
    first, lost = (cluster := new_cluster(ADDRESSES, 2)).start(2)
    assert cluster.store(first) == KeyStatus.OK if data == "block" else cluster.commit(first)
    if data == "held conversation":
        hold(cluster, first)
    if lack == "room":
        cluster.start(1)[0].disk.is_full = True
    lost.agent.kill()
    cluster.wait(100)
    schedule = first.agent.member.node.repairs
    with patch.object(schedule, "begin", wraps=schedule.begin) as begin:
        cluster.wait(100)
    assert 1 <= begin.call_count <= 2
    assert "copies_missing" in first.agent.causes()


def test_a_new_member_ends_the_back_off_of_repairs(new_cluster):
    first, lost = (cluster := new_cluster(ADDRESSES, 2)).start(2)
    assert cluster.store(first) == KeyStatus.OK
    lost.agent.kill()
    cluster.wait(200)
    (new := cluster.add()).disk.is_full = True
    cluster.wait(15)
    new.disk.is_full = False
    cluster.wait(30)
    assert KEY in new.disk.blocks
