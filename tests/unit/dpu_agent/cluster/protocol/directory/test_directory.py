"""Held: the directory hides no block while members come and go, and moves and mends little."""

from __future__ import annotations

from random import Random

import numpy as np
import pytest

from dpu_agent.cluster.protocol.directory._table_kernels import REMOVAL
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import BUCKET_SHIFT, MAX_ASKED_HOLDERS, MS, SECOND
from dpu_agent.cluster.protocol.membership.roster import DEAD
from dpu_agent.cluster.protocol.settings import SharedSettings
from kvlane.capsule import KeyStatus, Opcode
from tests.world import scale
from tests.world.checkers import Hosts, directory_faults
from tests.world.fault_mix import chain_of
from tests.world.machine import key_rows
from tests.world.scale import ask
from tests.world.world import World

KEYS = chain_of(0, 600)
LARGE = MAX_ASKED_HOLDERS + 4
"""In a cluster of this size a lookup asks all members only as a last resort."""
ROOM = {"capacity_blocks": 1 << 14}


def cluster(nodes, replicas=2, mirror_members=0, **facts):
    world = World(
        0, settings=SharedSettings(directory_replicas=replicas, mirror_members=mirror_members)
    )
    machines = world.start_settled(nodes, **ROOM, **facts)
    world.network.run(world.timing.spread_ns)
    return world, machines


def hold(world, machine, keys=KEYS):
    Hosts(world).store(machine, keys)
    world.network.run(SECOND)


def answered(world, machine, way, keys):
    asked = ask(machine, way, key_rows(keys))
    world.network.run_until(asked.has_ended)
    return asked


def by_lane(world, machine, opcode, keys):
    statuses = []
    machine.lane.call(opcode, key_rows(keys), statuses.extend)
    machine.flush()
    world.network.run_until(lambda: statuses)
    return statuses


def watch(world, askers, seconds, keys=KEYS[::10]):
    """Look keys up twice a second, and return the number of misses."""
    misses = 0
    for _ in range(2 * seconds):
        for asker in askers:
            misses += len(keys) - by_lane(world, asker, Opcode.EXIST, keys).count(KeyStatus.OK)
        world.network.run(500 * MS)
    return misses


def joined(world, number, **facts):
    machine = world.start(number, **ROOM, **facts)
    world.network.run_until(lambda: machine.node.has_exchanged)
    return machine


def total(world, counter):
    return sum(each.node.mail.counts[counter] for each in world.up())


def assert_settles(world):
    assert world.run_until(lambda: not [*directory_faults(world)], 120 * SECOND), [
        *directory_faults(world)
    ]


@pytest.fixture
def slow_moves(monkeypatch):
    """A move of KEYS takes 12 s, which is longer than members distrust their homes anyway."""
    monkeypatch.setattr("dpu_agent.cluster.protocol.directory.sweep._KEYS_PER_STEP", 1)


@pytest.mark.slow
@pytest.mark.usefixtures("slow_moves")
@pytest.mark.parametrize(
    ("nodes", "replicas", "mirror_members", "newcomers"),
    [
        (3, 1, 0, 1),
        (3, 2, 16, 1),
        (3, 2, 3, 2),
        (LARGE, 1, 0, 1),
        (LARGE, 2, 0, LARGE),
    ],
)
def test_a_join_hides_no_block(nodes, replicas, mirror_members, newcomers):
    world, (holder, old, *_) = cluster(nodes, replicas, mirror_members)
    hold(world, holder)
    new = [joined(world, nodes + number) for number in range(newcomers)]
    assert watch(world, [old, new[0]], 20) == 0
    assert_settles(world)


@pytest.mark.usefixtures("slow_moves")
@pytest.mark.parametrize("nodes", [4, pytest.param(LARGE, marks=pytest.mark.slow)])
def test_a_drain_of_the_only_home_hides_no_block(nodes):
    world, (holder, asker, *others) = cluster(nodes, replicas=1)
    hold(world, holder)
    for leaving in (drained := others[: nodes // 3]):
        leaving.node.drain(leaving.now)
        leaving.flush()
    assert watch(world, [asker, drained[0]], 20) == 0
    assert_settles(world)


@pytest.mark.slow
@pytest.mark.usefixtures("slow_moves")
@pytest.mark.parametrize("nodes", [4, LARGE])
def test_a_restart_of_a_home_hides_no_block(nodes):
    world, (holder, asker, home, *_) = cluster(nodes)
    hold(world, holder)
    home.node.membership.leave(home.now)
    home.flush()
    home.is_up = False
    assert watch(world, [asker], 3) == 0
    assert watch(world, [asker, joined(world, 2)], 25) == 0
    assert_settles(world)


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "mirror_members"), [(3, 16), (3, 0), (LARGE, 0)])
def test_a_member_that_still_announces_is_asked_for_its_blocks(nodes, mirror_members):
    world, (asker, *_) = cluster(nodes, mirror_members=mirror_members)
    started = world.start(nodes, **ROOM)
    started.blocks |= dict.fromkeys(KEYS, b"")
    started.node.publisher.note_announcing(started.now, is_announcing=True)
    world.network.run(2 * world.timing.spread_ns)
    assert not asker.node.has_whole_directory(asker.now)
    assert answered(world, asker, Search.match, KEYS).prefix == len(KEYS)
    assert answered(world, asker, Search.retrieve, KEYS[:40]).prefix == 40

    started.node.publish(key_rows(started.blocks), key_rows([]), started.now)
    started.node.publisher.note_announcing(started.now, is_announcing=False)
    started.flush()
    assert_settles(world)
    assert asker.node.has_whole_directory(asker.now) == bool(mirror_members)
    assert answered(world, asker, Search.exist, chain_of(1, 1)).questions <= 1


@pytest.mark.slow
def test_a_start_of_all_members_at_once_hides_no_block_and_bounds_the_questions():
    world, (asker, *holders) = cluster(LARGE)
    for each in holders:
        each.node.publisher.note_announcing(each.now, is_announcing=True)
        each.flush()
    holders[-1].blocks |= dict.fromkeys(KEYS[:400], b"")
    holders[0].blocks |= dict.fromkeys(KEYS[400:], b"")
    world.network.run(world.timing.spread_ns)
    assert asker.node.directory.doubt(asker.node.mail.boot) is None
    for way in Search.match, Search.exist, Search.retrieve:
        asked = answered(world, asker, way, KEYS)
        assert asked.prefix == len(KEYS)
        assert asked.questions < 16 * LARGE
    misses = [ask(asker, Search.exist, key_rows(chain_of(n, 1))) for n in range(1, 400)]
    world.network.run_until(lambda: all(each.has_ended() for each in misses))
    assert sum(each.questions > LARGE // 2 for each in misses) < 300
    assert asker.node.mail.counts["unsure_lookups_total"] > 100


def test_a_holder_that_has_missed_a_return_is_asked_for_a_run():
    world, (home, holder, _) = cluster(3)
    dead = holder.node.roster.me.but(state=DEAD)
    home.node.directory.note_member(dead, holder.node.roster.me, home.now)
    home.flush()
    assert home.node.directory.is_filling
    assert_settles(world)


@pytest.mark.slow
def test_a_join_moves_only_the_newcomers_part():
    figures = scale.join(0, 5, 8192)
    assert (figures["misses"], figures["moved_to_newcomers_part"]) == (0, 1)


def test_a_dead_holders_entries_go_in_steps(monkeypatch):
    monkeypatch.setattr("dpu_agent.cluster.protocol.directory.table._SPLIT_ENTRIES", 16)
    monkeypatch.setattr("dpu_agent.cluster.protocol.directory.home._DROPPED_WORDS_PER_STEP", 100)
    world, (holder, home, _) = cluster(3, mirror_members=16)
    hold(world, holder)
    holder.is_up, sizes = False, []
    world.network.run_until(lambda: sizes.append(len(home.node.directory.table)) or not sizes[-1])
    assert sizes[0] == len(KEYS)
    assert max(-np.diff(sizes)) <= 100


@pytest.mark.slow
@pytest.mark.parametrize("mirror_members", [0, 16])
def test_digests_mend_only_the_buckets_that_differ(mirror_members):
    world, (holder, home, _) = cluster(3, mirror_members=mirror_members)
    hold(world, holder)
    directory = home.node.directory
    right = directory.entries()[holder.node.mail.boot]
    wrong = np.array([right[0] | REMOVAL, right[0] ^ 1 << BUCKET_SHIFT])
    stream = directory._streams[holder.address]
    directory.table.apply(wrong, stream.number)
    stream.digests.toggle(wrong & REMOVAL - 1)

    for turn in range(40):  # changes go on, and cause no difference
        Hosts(world).store(holder, chain_of(turn + 1, 3))
        world.network.run(500 * MS)
    assert holder.node.mail.counts.pop("mended_buckets_total") == 2
    assert [*directory_faults(world)] == []


@pytest.mark.slow
def test_a_match_asks_few_members_however_long_the_chain_is():
    figures = scale.long_calls(0, LARGE, 3000)
    assert (figures["match_found_part"], figures["match_round_trips"]) == (1, 3)
    assert figures["match_members_asked"] <= 6
    assert figures["commands_found_part"] == 1
    assert 3000 // 200 < figures["commands_questions"] <= 3000 // 80
    assert figures["delete_confirmed_part"] == 1
    assert figures["delete_requests"] == 2 * LARGE


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_match_is_exact_wherever_the_blocks_lie(seed):
    world, (asker, *holders) = cluster(16)
    rng, hole, start = Random(seed), Random(seed).randrange(len(KEYS) + 100), 0
    while start < len(KEYS):
        end = start + rng.choice((1, 3, 20, 300)[: 1 + seed % 4])
        piece = [key for at, key in enumerate(KEYS) if start <= at < end and at != hole]
        for holder in rng.sample(holders, rng.randint(1, 2)):
            Hosts(world).store(holder, piece)
        start = end
    world.network.run(SECOND)
    asked = answered(world, asker, Search.match, KEYS)
    assert asked.prefix == min(hole, len(KEYS))
    assert asked.round_trips <= 9
    exists = [KeyStatus.NOT_FOUND if at == hole else KeyStatus.OK for at in range(len(KEYS))]
    assert by_lane(world, asker, Opcode.MATCH, KEYS)[: hole + 1] == exists[: hole + 1]
    assert by_lane(world, asker, Opcode.EXIST, KEYS) == exists
    assert asker.node.mail.counts["searches_total"] == 1, "the lane has needed no search"
    fetched = by_lane(world, asker, Opcode.RETRIEVE, KEYS)
    assert fetched == exists


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize(("loss", "duplication"), [(0.03, 0), (0, 0.5)])
def test_lost_and_repeated_datagrams_change_no_answer_of_a_lane(loss, duplication):
    world, (asker, holder, *_) = cluster(16)
    hold(world, holder, KEYS[:500])
    world.network.loss, world.network.duplication = loss, duplication
    for _ in range(10):
        assert by_lane(world, asker, Opcode.MATCH, KEYS).index(KeyStatus.NOT_FOUND) == 500
    assert bool(asker.node.mail.counts["searches_total"]) == bool(loss)


def test_an_exist_asks_each_home_once():
    world, (asker, holder, *_) = cluster(LARGE)
    hold(world, holder, KEYS[::2])
    asked = answered(world, asker, Search.exist, KEYS[:200])
    assert asked.statuses == [KeyStatus.OK, KeyStatus.NOT_FOUND] * 100
    assert (asked.round_trips, asked.questions) == (1, len(asked.members))


def test_a_delete_is_repeated_for_a_member_that_lacks_its_keys():
    world, (asker, holder, _) = cluster(3)
    hold(world, holder)
    journal, forgotten = holder.node.journal, [None]
    keys_of = journal.keys_of
    journal.keys_of = lambda number: forgotten.pop() if forgotten else keys_of(number)
    assert answered(world, asker, Search.delete, KEYS).prefix == len(KEYS)
    assert (holder.blocks, forgotten) == ({}, [])
