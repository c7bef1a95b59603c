"""A replica of a held conversation counts only with its blocks."""

import pytest

from kvlane.errors import KvlaneError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    committed,
    heal,
    hold,
    part,
    records,
    stop,
)

pytestmark = pytest.mark.slow


def lose_blocks(cluster, machine):
    stop(machine)
    machine.disk.blocks.clear()
    cluster.restart(machine)
    cluster.wait(1)


def hold_without_blocks(cluster, machine):
    with pytest.raises(KvlaneError, match="so the hold protects only the others"):
        hold(cluster, machine)


@pytest.mark.parametrize("side", [0, 1], ids=["conversation", "replica"])
def test_held_blocks_that_a_full_member_has_lost_are_replicated_elsewhere(side, new_cluster):
    *sides, third = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    hold(cluster, sides[0])
    stop(full := sides[side])
    keys = set(full.disk.blocks)
    full.disk.blocks.clear()
    full.disk.is_full = True
    cluster.restart(full)
    cluster.wait(40)
    assert set(third.disk.blocks) == keys


def test_a_repeated_hold_fails_until_its_blocks_are_in_the_files(new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    lose_blocks(cluster, first)
    first.disk.is_full = True
    for _ in range(2):
        with pytest.raises(KvlaneError, match="not reached the lowest tier"):
            hold(cluster, first)
        cluster.restart(first)
        cluster.wait(1)
    first.disk.is_full = False
    hold(cluster, first)
    assert first.disk.blocks.keys() == keeper.disk.blocks.keys()


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize(("members", "leaves"), [(2, True), (3, True), (2, False)])
def test_the_last_held_blocks_go_only_when_others_have_them(members, leaves, is_full, new_cluster):
    first, keeper, *others = committed(cluster := new_cluster(ADDRESSES, 2), members)
    hold(cluster, first)
    keys = set(first.disk.blocks)
    lose_blocks(cluster, first)
    first.disk.is_full = is_full
    if leaves:
        assert keeper.agent.loop.wait_for(keeper.agent.leave()) != is_full
    else:
        cluster.share(copies=1)
        cluster.wait()
        assert bool(records(keeper)) == is_full
    assert all(set(e.disk.blocks) == keys for e in ([keeper] if is_full else [first, *others]))


@pytest.mark.parametrize("silent_s", [0, 20], ids=["alive", "away"])
def test_held_blocks_that_a_silent_member_may_have_count_as_lacking(silent_s, new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    hold(cluster, first)
    lose_blocks(cluster, first)
    keeper.agent.loop.pause()
    cluster.wait(silent_s)
    discarding = [keeper.agent.member.node.mail.boot] if silent_s else []
    copies = first.agent.keeper.members.copies
    assert first.agent.loop.wait_for(copies.lacks_held(*records(first), discarding))


@pytest.mark.parametrize("leaves", [False, True], ids=["move", "leave"])
def test_blocks_that_no_member_has_hold_up_nothing_while_one_is_away(leaves, new_cluster):
    first, keeper, third, lost = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    for machine in first, keeper:
        lose_blocks(cluster, machine)
    cluster.wait(5)
    hold_without_blocks(cluster, first)
    lost.agent.kill()
    cluster.wait(30)
    if leaves:
        assert keeper.agent.loop.wait_for(keeper.agent.leave())
    else:
        assert cluster.commit(third)
        cluster.wait(30)
        assert sum(len(records(each)) for each in (first, keeper, third)) == 2


def test_a_surplus_replica_that_has_missed_the_hold_gives_its_blocks_first(new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    keys = set(keeper.disk.blocks)
    lose_blocks(cluster, first)
    keeper.agent.kill()
    cluster.share(copies=1)
    cluster.wait(30)
    hold_without_blocks(cluster, first)
    cluster.restart(keeper)
    cluster.wait(60)
    assert set(first.disk.blocks) == keys


def test_a_replica_whose_member_is_gone_does_not_count_as_whole(new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    hold(cluster, first)
    copies, (record,) = first.agent.keeper.members.copies, records(first)
    assert first.agent.loop.wait_for(copies._is_whole_everywhere(record.facts.id, []))
    stop(keeper)
    cluster.wait(1)
    assert not first.agent.loop.wait_for(copies._is_whole_everywhere(record.facts.id, []))


def test_a_hold_is_refused_while_its_blocks_are_behind_a_broken_link(new_cluster):
    first, keeper, _ = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    lose_blocks(cluster, first)
    cluster.site.network.cuts.append((frozenset([first.host]), frozenset([keeper.host])))
    with pytest.raises(KvlaneError, match="does not send them"):
        hold(cluster, first)
    keys = set(keeper.disk.blocks)
    heal(cluster)
    hold(cluster, first)
    assert [set(each.disk.blocks) for each in filter(records, cluster.machines)] == [keys] * 2


def test_a_move_keeps_two_whole_replicas_of_a_held_conversation(new_cluster):
    first, _, third = committed(cluster := new_cluster(ADDRESSES, 2), 3)
    hold(cluster, first)
    keys = set(first.disk.blocks)
    lose_blocks(cluster, first)
    assert cluster.commit(third)
    assert sum(keys <= set(each.disk.blocks) for each in filter(records, cluster.machines)) >= 2


def test_a_fork_with_damaged_blocks_discards_no_sound_replica(new_cluster):
    first, keeper, draining, _ = committed(cluster := new_cluster(ADDRESSES, 2), 4)
    hold(cluster, first)
    part(cluster, first, draining)
    cluster.wait(30)
    assert cluster.commit(first, skipped_tokens=50)
    assert all(map(cluster.commit, (keeper, keeper)))
    keys = first.disk.blocks.keys() - keeper.disk.blocks.keys()
    assert keys
    stop(first)
    for key in keys:
        saved = first.disk.blocks[key]
        first.disk.blocks[key] = saved._replace(content=bytes(len(saved.content)))
    cluster.restart(first)
    cluster.wait(30)
    draining.agent.loop.wait_for(draining.agent.member.hand_over())
    cluster.site.network.cuts.clear()
    cluster.wait(90)
    for key in keys:
        saved = filter(None, (each.disk.blocks.get(key) for each in cluster.machines))
        assert sum(each.is_sound for each in saved) >= 2
