"""Replicas lie on different machines, and a condition says where they cannot."""

import pytest

from dpu_agent.cluster.protocol.placement.copies import CopyPlan
from kvlane.capsule import KeyStatus
from tests.support.cluster.operated_cluster import ADDRESSES, CHAT, records, stop, store_value
from tests.world.agents.chats import PROMPT
from tests.world.agents.cluster import host_of
from tests.world.agents.hosts import PLAIN, key_of
from tests.world.agents.loop import VirtualEnvironment
from tests.world.agents.story import run_seed

pytestmark = pytest.mark.slow
WRITES = 6


@pytest.fixture
def names(monkeypatch):
    """The name that each host's next agent finds for its machine; that of 0.3.0 is empty."""
    found = {}
    monkeypatch.setattr(VirtualEnvironment, "machine_name", lambda self: found[self.host_name()])
    return found


def start_on(cluster, names, machines):
    for name in machines:
        names[host_of(len(names))] = name
        cluster.start(1)
    return cluster.machines


def write_all_kinds(cluster, writer):
    for number in range(WRITES):
        key = key_of(PLAIN, number)
        assert cluster.call(writer, "store", {key: key}, persistent=True) == KeyStatus.OK
        assert cluster.commit(writer, CHAT._replace(name=str(number)), number)  # blocks of its own
        store_value(writer, key=b"%d" % number)


def places(members, names):
    """Return the machines of the replicas of each block, value and conversation, as one word."""
    found = {}
    for each in members:
        for name in *each.disk.blocks, *(record.facts.name for record in records(each)):
            found.setdefault(name, []).append(names[each.host])
    del found[CHAT.blocks([PROMPT])[0].key]  # the keepers of all conversations have this one
    assert len(found) == 4 * WRITES
    return {"".join(sorted(each)) for each in found.values()}


def conditions(cluster):
    return [each.causes() for each in cluster.running()]


def count_repaired(cluster):
    return sum(each.member.node.mail.counts["repaired_blocks_total"] for each in cluster.runs)


def test_blocks_values_and_conversations_lie_on_both_machines(new_cluster, names):
    members = start_on(cluster := new_cluster(ADDRESSES, 2), names, "AABB")
    write_all_kinds(cluster, members[0])
    assert (places(members, names), conditions(cluster)) == ({"AB"}, [{}] * 4)


@pytest.mark.parametrize("end", ["death", "leave"])
@pytest.mark.parametrize("gone", [0, 2], ids=["the writer", "a keeper"])
def test_replicas_stay_apart_after_a_member_has_gone(end, gone, new_cluster, names):
    members = list(start_on(cluster := new_cluster(ADDRESSES, 2), names, "AABBB"))
    write_all_kinds(cluster, members[0])
    agent = members.pop(gone).agent
    if end == "leave":
        counts = agent.loop.wait_for(agent.member.hand_over(leaves=True))
        assert (counts.left_persistent, counts.left_conversations) == (0, 0)
    else:
        agent.kill()
        cluster.wait(60)
    assert all({*each} == {"A", "B"} for each in places(members, names))


def test_one_machine_takes_writes_with_a_condition_until_a_second_comes(new_cluster, names):
    members = start_on(cluster := new_cluster(ADDRESSES, 2), names, "AAA")
    write_all_kinds(cluster, members[0])
    cause = "cluster.shared.copies is 2, but the nodes that keep copies run on only 1 machine"
    assert conditions(cluster) == [{"machines_missing": f"{cause} (3 on A)"}] * 3
    assert places(members, names) == {"AA"}
    start_on(cluster, names, "B")
    cluster.wait(60)
    assert conditions(cluster) == [{}] * 4
    assert places(members, names) == {"AAB", "AB"}  # only conversations lose a surplus replica


@pytest.mark.parametrize(("machines", "copies"), [("AA", 1), (["", ""], 2), (["A", "A", ""], 2)])
def test_one_copy_and_members_without_a_name_raise_no_condition(
    machines, copies, new_cluster, names
):
    start_on(cluster := new_cluster(ADDRESSES, copies), names, machines)
    assert conditions(cluster) == [{}] * len(machines)


def test_an_upgrade_on_one_machine_copies_nothing(new_cluster, names):
    members = start_on(cluster := new_cluster(ADDRESSES, 2), names, [""] * 4)
    write_all_kinds(cluster, members[0])
    for each in members:
        stop(each)
        names[each.host] = "A"
        cluster.restart(each)
        cluster.wait()
    assert (count_repaired(cluster), places(members, names)) == (0, {"AA"})


def test_a_reboot_changes_the_machines_name_and_copies_nothing(new_cluster, names):
    members = start_on(cluster := new_cluster(ADDRESSES, 2), names, "AABB")
    write_all_kinds(cluster, members[0])
    for each in members[2:]:
        stop(each)
    cluster.wait(60)
    for each in members[2:]:
        names[each.host] = "C"
        cluster.restart(each)
        cluster.wait()
    assert (count_repaired(cluster), places(members, names)) == (0, {"AC"})


@pytest.mark.parametrize("seed", range(4))
def test_stories_on_two_machines_keep_all_claims(seed, names):
    names |= {host_of(number): "AB"[number % 2] for number in range(64)}
    assert (verdict := run_seed(seed)).faults == [], str(verdict)


def test_the_checker_finds_a_placement_that_ignores_machines(names, monkeypatch):
    names |= {host_of(number): "AB"[number % 2] for number in range(64)}
    make_plan = CopyPlan.__init__

    def make_blind_plan(plan, present, copies):
        make_plan(plan, [each.but(machine_name="") for each in present], copies)

    monkeypatch.setattr(CopyPlan, "__init__", make_blind_plan)
    faults = (text for seed in range(20) for text in run_seed(seed).faults)
    assert any("copies share a machine" in text for text in faults)
