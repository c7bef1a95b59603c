"""Held: single rules of the protocol, each in a small world."""

from __future__ import annotations

import numpy as np
import pytest

from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import MS, SECOND
from dpu_agent.cluster.protocol.membership.roster import DEAD, FORGET_NS, LEFT
from dpu_agent.cluster.protocol.membership.timing import TIMINGS
from dpu_agent.cluster.protocol.settings import SharedSettings
from kvlane.capsule import KeyStatus, Opcode
from kvlane.cluster.v1.gossip_pb2 import Packet
from tests.world.checkers import Hosts, block_of, directory_faults, membership_faults
from tests.world.fault_mix import chain_of
from tests.world.machine import Machine, key_rows
from tests.world.world import World, address_of

PLACED = SharedSettings(mirror_members=0)
KEYS = chain_of(0, 40)
ALL_OK = dict.fromkeys(KEYS, KeyStatus.OK)


def cut(world: World, some: list[Machine], others: list[Machine]) -> None:
    sides = tuple(frozenset(machine.address for machine in side) for side in (some, others))
    world.network.cuts = [sides, sides[::-1]]


def call(world: World, machine: Machine, opcode: Opcode, within_ms: int = 20) -> dict[bytes, int]:
    statuses = Hosts(world).call(machine, opcode, KEYS)
    world.network.run(within_ms * MS)
    return statuses


def hold(world: World, *machines: Machine) -> None:
    for machine in machines:
        Hosts(world).store(machine, KEYS)
    world.network.run(2 * SECOND)


def test_the_formulas_are_those_of_memberlist() -> None:
    lan = TIMINGS["lan"]
    assert [round(lan.suspicion_ns(1024, n) / SECOND, 1) for n in range(3)] == [72.2, 34.3, 12.0]
    assert (lan.transmissions(1024), lan.push_pull_every_ns(1024)) == (16, 180 * SECOND)


@pytest.mark.parametrize("network", TIMINGS)
def test_a_crash_is_detected_and_a_farewell_is_believed(network: str) -> None:
    world = World(0, timing := TIMINGS[network])
    crashed, leaving, *others = world.start_settled(8)
    leaving.node.membership.leave(leaving.now)
    leaving.flush()
    crashed.is_up = leaving.is_up = False
    world.network.run(15 * timing.probe_ns)
    for members in (machine.node.roster.members for machine in others):
        assert (members[crashed.address].state, members[leaving.address].state) == (DEAD, LEFT)


@pytest.mark.slow
@pytest.mark.parametrize("network", TIMINGS)
def test_the_lately_dead_take_no_rumor_from_the_living(network: str) -> None:
    world = World(0, timing := TIMINGS[network])
    machines = world.start_settled(12)
    for machine in machines[3:]:
        machine.node.membership.leave(machine.now)
        machine.flush()
        machine.is_up = False
        world.network.run(2 * timing.gossip_ns)
    for teller in machines[:3] * 5:
        teller.node.roster.announce(teller.now)
        teller.flush()
        world.network.run(timing.gossip_ns + 20 * MS)
        told = {each.node.roster.members[teller.address].raw for each in machines[:3]}
        assert told == {teller.node.roster.me.raw}


def test_relays_keep_two_members_from_suspecting_each_other() -> None:
    world = World(0)
    one, other, *_ = world.start_settled(5)
    cut(world, [one], [other])
    world.network.run(30 * SECOND)
    assert [machine.node.roster.me.member.incarnation for machine in world.up()] == [0] * 5


def test_fields_and_kinds_of_a_later_version_pass_through() -> None:
    world = World(0)
    newer, older, third = world.start_settled(3)
    unknown_field = b"\xf8\x06\x01"
    rumor = newer.node.roster.me.but(incarnation=1).raw + unknown_field
    packet = Packet.FromString(Packet(rumors=[b"\xff", rumor]).SerializeToString() + unknown_field)
    newer.is_up = False
    older.node.receive(newer.node.mail.seal(packet), older.now)
    world.network.run(SECOND)
    assert third.node.roster.members[newer.address].raw.endswith(unknown_field)


@pytest.mark.slow
def test_each_side_of_a_partition_serves_its_blocks_and_they_meet_again() -> None:
    world = World(0, settings=PLACED)
    machines = world.start_settled(8)
    hold(world, machines[0])
    cut(world, machines[:4], machines[4:])
    world.network.run(90 * SECOND)
    assert call(world, machines[1], Opcode.EXIST) == ALL_OK
    assert set(call(world, machines[7], Opcode.EXIST).values()) == {KeyStatus.NOT_FOUND}
    world.network.cuts = []
    world.network.run(15 * SECOND)
    assert [*membership_faults(world), *directory_faults(world)] == []


@pytest.mark.parametrize("lost", range(2, 6))
def test_a_lost_home_costs_one_wait_and_no_hit(lost: int) -> None:
    world = World(0, settings=PLACED)
    machines = world.start_settled(6)
    hold(world, machines[0])
    machines[lost].is_up = False
    assert call(world, machines[1], Opcode.MATCH, within_ms=170) == ALL_OK
    assert call(world, machines[1], Opcode.MATCH) == ALL_OK


def test_a_wrong_hint_costs_a_miss_or_leads_to_the_next_holder() -> None:
    world = World(0)
    asker, *holders = world.start_settled(4)
    hold(world, *holders)
    holders[0].blocks.clear()
    holders[1].blocks.clear()
    del holders[2].blocks[KEYS[-1]]
    assert call(world, asker, Opcode.RETRIEVE) == ALL_OK | {KEYS[-1]: KeyStatus.NOT_FOUND}


@pytest.mark.parametrize("settings", [SharedSettings(), PLACED], ids=["mirrored", "placed"])
@pytest.mark.parametrize(("way", "found"), [(Search.retrieve, 0), (Search.seek, 30)])
def test_a_seek_finds_the_chain_that_the_directory_lacks(settings, way, found) -> None:
    world = World(0, settings=settings)
    asker, _, early, late, _ = world.start_settled(5)
    world.network.run(world.timing.spread_ns)  # or else all members are asked anyway
    early.blocks |= {key: block_of(key) for key in KEYS[:20]}
    late.blocks |= {key: block_of(key) for key in KEYS[15:30] + KEYS[31:]}
    ended = []
    asker.node.search(way, key_rows(KEYS), 0, ended.append, asker.now)
    asker.flush()
    world.network.run(50 * MS)
    has_come = (ended[0].statuses == KeyStatus.OK).tolist()
    assert has_come.index(False) == found
    assert all(asker.arrived[key] == block_of(key) for key in KEYS[:found])


@pytest.mark.parametrize("seed", range(3))
def test_the_holder_in_the_same_zone_is_asked(seed: int) -> None:
    world = World(seed)
    asker, near, *far = (world.start(n, zone="near" if n < 2 else "far") for n in range(9))
    hold(world, near, *far)
    cut(world, [asker], far)
    assert call(world, asker, Opcode.RETRIEVE) == ALL_OK


def test_another_holder_stands_in_for_a_frozen_one() -> None:
    world = World(0)
    frozen, healthy, *askers = world.start_settled(8)
    hold(world, frozen, healthy)
    frozen.frozen_until = 99 * SECOND
    calls = [Hosts(world).call(asker, Opcode.RETRIEVE, KEYS) for asker in askers]
    world.network.run(600 * MS)
    assert calls == [ALL_OK] * len(askers)
    assert any(asker.node.requests.abandoned for asker in askers)


def test_a_holder_that_delivers_too_slowly_is_asked_again() -> None:
    world = World(0, settings=SharedSettings(call_timeout_ms=45))
    asker, holder = world.start_settled(2)
    hold(world, holder)
    holder.slowness_ns = 30 * MS
    assert set(call(world, asker, Opcode.RETRIEVE, 46).values()) == {
        KeyStatus.OK,
        KeyStatus.NOT_FOUND,
    }
    assert not asker.node.requests.is_shunned(holder.node.mail.boot)


@pytest.mark.slow
@pytest.mark.parametrize("way", [Search.count_keepers, Search.survey_holders])
def test_a_repair_floods_no_slow_member(way) -> None:
    world, keys, ended = World(0), key_rows(KEYS * 25), []
    asker, holder = (world.start(n, files_id=n + 1) for n in range(2))
    hold(world, holder)
    holder.slowness_ns = 10 * MS
    for _ in range(4):
        asker.node.search(way, keys, 0, ended.append, asker.now)
    asker.flush()
    assert call(world, asker, Opcode.RETRIEVE, 400) == ALL_OK
    world.network.run(3 * SECOND)
    assert (len(ended), asker.node.mail.counts["unanswered_total"]) == (4, 0)


def test_shunning_ends_without_another_search() -> None:
    world = World(0, settings=SharedSettings(call_timeout_ms=45))
    asker, holder = world.start_settled(2)
    hold(world, holder)
    holder.slowness_ns = 100 * MS
    call(world, asker, Opcode.RETRIEVE, 46)
    assert asker.node.requests.is_shunned(holder.node.mail.boot)
    world.network.run(7 * SECOND)
    assert not asker.node.requests.is_shunned(holder.node.mail.boot)


@pytest.mark.slow
@pytest.mark.parametrize("opcode", [Opcode.MATCH, Opcode.DELETE])
def test_a_new_home_without_its_entries_hides_no_block(opcode: Opcode) -> None:
    world = World(0, settings=PLACED)
    _, asker, holder, _ = world.start_settled(4)
    hold(world, holder)
    world.network.run(60 * SECOND)
    cut(world, [holder], [world.start(4, capacity_blocks=1 << 20)])
    world.network.run(SECOND)
    statuses = call(world, asker, opcode)
    if opcode is Opcode.DELETE:  # it is confirmed once the new home cannot list the blocks
        assert (holder.blocks, statuses, world.network.cuts.clear()) == ({}, {}, None)
        world.network.run(1900 * MS)
    assert statuses == ALL_OK


def test_a_wan_gives_answers_more_time() -> None:
    world = World(0, TIMINGS["wan"])
    world.network.delay_ns = 120 * MS
    asker, holder = world.start_settled(2)
    hold(world, holder)
    assert call(world, asker, Opcode.MATCH, within_ms=300) == ALL_OK


def test_a_delete_reaches_more_copies_than_a_home_names() -> None:
    world = World(0, settings=PLACED)
    asker, *holders = world.start_settled(9)
    hold(world, *holders)
    assert call(world, asker, Opcode.DELETE) == ALL_OK
    assert not any(holder.blocks for holder in holders)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [SharedSettings(), PLACED])
def test_a_delete_is_aborted_until_a_member_that_is_away_is_written_off(
    settings: SharedSettings,
) -> None:
    world = World(0, settings=settings)
    asker, other, lost = world.start_settled(3)
    hold(world, other, lost)
    lost.is_up = False
    world.network.run(20 * SECOND)
    newcomer = world.start(3)
    world.network.run(5 * SECOND)
    for machine in asker, newcomer:
        machine.node.roster.forget(machine.now + 2 * FORGET_NS)
        assert set(call(world, machine, Opcode.DELETE).values()) == {KeyStatus.ABORTED}
    assert not other.blocks
    other.node.write_off(lost.address, other.now)
    other.flush()
    world.network.run(5 * SECOND)
    assert set(call(world, newcomer, Opcode.DELETE).values()) == {KeyStatus.NOT_FOUND}


@pytest.mark.slow
@pytest.mark.parametrize("other_files", [0, 8])
def test_files_stay_away_while_their_member_runs_without_them(other_files: int) -> None:
    world = World(0)
    asker, _ = world.start_settled(2)
    for files_id, status in (7, "NOT_FOUND"), (other_files, "ABORTED"), (7, "NOT_FOUND"):
        restarted = world.start(2, files_id=files_id)
        world.network.run(10 * SECOND)
        if files_id == 7 and (away := asker.node.roster.away()):  # the other files are away now
            asker.node.write_off(*away, asker.now)
            asker.flush()
            world.network.run(5 * SECOND)
        for machine in asker, restarted:
            assert set(call(world, machine, Opcode.DELETE).values()) == {KeyStatus[status]}


def test_a_write_off_covers_the_earlier_addresses_of_the_same_files() -> None:
    world = World(0)
    asker, _ = world.start_settled(2)
    left = [world.start(n, files_id=7).node.roster.me.but(state=LEFT) for n in (2, 3)]
    asker.node.roster.hear([each.raw for each in left], asker.now)
    assert len(asker.node.roster.away()) == 2
    asker.node.write_off(left[1].address, asker.now)
    assert not asker.node.roster.away()


def test_an_outdated_rumor_of_their_return_writes_no_files_off() -> None:
    world = World(0)
    asker, _ = world.start_settled(2)
    roster = asker.node.roster
    former = world.start(2, files_id=7).node.roster.me.but(state=LEFT)
    returned = world.start(3, files_id=7).node.roster.me
    roster.hear([former.raw, returned.raw], asker.now)
    assert not roster.away()
    roster.forget(asker.now + 2 * FORGET_NS)
    roster.hear([returned.but(state=LEFT, files_id=0).raw], asker.now)
    assert roster.away() == [former.address]


def test_a_delete_is_aborted_until_a_seed_has_answered() -> None:
    world = World(0)
    first = world.start(0)
    assert set(call(world, first, Opcode.DELETE).values()) == {KeyStatus.ABORTED}
    world.start(1)
    world.network.run(SECOND)
    assert set(call(world, first, Opcode.DELETE).values()) == {KeyStatus.NOT_FOUND}


@pytest.mark.parametrize("other_refuses", [False, True])
def test_an_empty_seed_is_no_cluster_while_another_seed_may_run(other_refuses: bool) -> None:
    world = World(0)
    first = world.start(0)
    first.node.seeds.note_own_name(first.address)
    first.node.merge(first.node.mail.open(first.node.mail.seal(Packet())), first.now)
    if other_refuses:
        first.node.note_refusal(address_of(1), first.now)
    assert set(call(world, first, Opcode.DELETE).values()) == {KeyStatus.ABORTED}


def test_a_delete_is_aborted_while_another_member_knows_of_a_newcomer() -> None:
    world = World(0)
    asker, other = world.start_settled(2)
    other.node.merge(Packet(rumors=[World(1).start(2).node.roster.me.raw]), other.now)
    other.node.roster.unsent.clear()
    assert set(call(world, asker, Opcode.DELETE).values()) == {KeyStatus.ABORTED}


def test_a_delete_reaches_a_member_whose_files_could_bring_the_block_back() -> None:
    world = World(0)
    asker, other = world.start_settled(2)
    unburied = set(KEYS)
    other.node.may_return = lambda keys: np.array([key.tobytes() in unburied for key in keys])
    other.remove = unburied.difference_update
    assert set(call(world, asker, Opcode.DELETE).values()) == {KeyStatus.NOT_FOUND}
    assert not unburied


@pytest.mark.hard
@pytest.mark.slow
def test_a_long_stream_survives_loss_changes_and_newcomers() -> None:
    world = World(3, settings=PLACED)
    holder, _ = world.start_settled(2, capacity_blocks=9000)
    world.network.loss = 0.2
    for turn in range(12):
        Hosts(world).store(holder, chain_of(turn, 1000))
        if turn > 7:
            world.start(turn, capacity_blocks=9000)
        world.network.run(15 * MS)
    world.network.run(3 * SECOND)
    world.network.loss = 0
    world.network.run(10 * SECOND)
    assert [*membership_faults(world), *directory_faults(world)] == []
    assert holder.node.publisher.lag_ns(holder.now) == 0


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("answers", [False, True])
def test_a_seek_is_conclusive_only_if_every_member_answers(is_listed, answers) -> None:
    world = World(0)
    asker, other, _ = world.start_settled(3)
    if is_listed:
        hold(world, other)
        other.blocks.clear()
    other.is_up = answers
    ended = []
    asker.node.search(Search.seek, key_rows(KEYS), 0, ended.append, asker.now)
    asker.flush()
    world.network.run(3 * SECOND)
    assert ended[0].is_conclusive == answers
