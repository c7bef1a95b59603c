"""A member that was away serves no block whose DELETE was confirmed meanwhile."""

import asyncio
from dataclasses import replace
from itertools import compress
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cluster.journal.journal_file import JournalFile
from dpu_agent.cluster.protocol.deletions import deletion_log
from dpu_agent.cluster.protocol.deletions.journal import Standing
from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.core.open_tiers import OpenedTiers, open_store
from dpu_agent.data.arena import plain_arena
from dpu_agent.data.blocks import Blocks
from kvlane.capsule import KeyStatus
from tests.support.cluster.operated_cluster import ADDRESSES, forget
from tests.world.agents.agent import SimulatedAgent
from tests.world.agents.hosts import PLAIN, key_of
from tests.world.agents.lanes import BLOCK_BYTES
from tests.world.machine import key_rows

pytestmark = pytest.mark.slow
KEYS = [key_of(PLAIN, number) for number in range(4)]
OTHERS = [key_of(PLAIN, number) for number in range(4, 8)]
OK = {KeyStatus.OK}
ABORTED = {KeyStatus.ABORTED}


class AgentWithoutFiles(SimulatedAgent):
    """A member whose only tier is memory."""

    def _open_tiers(self, _sources):
        self._config = replace(self._config, nvme=replace(self._config.nvme, directories=""))
        shape = StoreShape.of_tier(64 * BLOCK_BYTES, BLOCK_BYTES, BLOCK_BYTES)
        store = open_store(
            shape,
            arena := plain_arena(shape.capacity_bytes),
            make_policy("lru", shape.slots),
            0,
            is_lowest=True,
        )
        return OpenedTiers([Blocks(store, SimpleNamespace(arena=arena))], None)


class Members:
    """The members of a simulated cluster, by number."""

    def __init__(self, cluster):
        self.cluster = cluster

    def agent(self, number):
        return self.cluster.machines[number].agent

    def node(self, number):
        return self.agent(number).member.node

    def now(self, number):
        return self.agent(number).parts.environment.now_ns()

    def add(self, *, has_files=True):
        kind = SimulatedAgent if has_files else AgentWithoutFiles
        with patch("tests.world.agents.cluster.SimulatedAgent", kind):
            self.cluster.add()
        self.cluster.wait(5)
        assert bool(self.node(-1).roster.me.member.files_id) == has_files

    def start(self, *numbers):
        for number in numbers:
            self.cluster.restart(self.cluster.machines[number])
        self.cluster.wait(5)

    def kill(self, *numbers):
        for number in numbers:
            self.agent(number).kill()
        self.cluster.wait(40)

    def forget(self, number):
        forget(self.cluster.machines[0], self.cluster.machines[number])
        self.cluster.wait(5)

    def call(self, number, name, argument, **keywords):
        agent = self.agent(number)
        work = getattr(agent.lane, name)(agent.session(PLAIN), argument, **keywords)
        return set(agent.loop.wait_for(work))

    def store(self, number, keys, *, persistent=True):
        statuses = self.call(number, "store", {key: key for key in keys}, persistent=persistent)
        assert statuses <= {KeyStatus.OK, KeyStatus.EXISTS}
        self.cluster.wait(1)

    def delete(self, number, keys=KEYS):
        statuses = self.call(number, "delete", keys)
        self.cluster.wait(3)
        return {KeyStatus.OK if each == KeyStatus.NOT_FOUND else each for each in statuses}

    def served(self, number):
        """Return the keys that a member serves, or else its standing."""
        if not self.agent(number).serves:
            return self.node(number).journal.standing
        statuses = self.agent(number).parts.blocks.exist(key_rows(KEYS + OTHERS))
        return set(compress(KEYS + OTHERS, statuses == KeyStatus.OK))


@pytest.fixture
def three_members(new_cluster):
    """Start three members with files, of which each has all blocks."""

    def start(copies=1, **settings):
        members = Members(new_cluster(ADDRESSES, copies))
        members.cluster.share(**settings)
        members.cluster.start(3)
        for number in range(3):
            members.store(number, KEYS + OTHERS)
        return members

    return start


def test_a_deletion_is_confirmed_while_a_member_has_stopped_and_reaches_it_once(three_members):
    members = three_members()
    members.kill(2)
    assert members.delete(0) == OK
    members.start(2)
    assert members.served(2) == set(OTHERS)
    members.store(2, KEYS)
    members.kill(0, 1, 2)
    members.start(0, 1, 2)
    assert members.served(2) == {*KEYS, *OTHERS}


def test_a_deletion_is_aborted_while_a_member_may_be_cut_off_and_still_reaches_it(three_members):
    members = three_members()
    members.cluster.cut_off(2)
    members.cluster.wait(60)
    assert members.delete(0) == ABORTED
    members.cluster.site.network.cuts.clear()
    members.cluster.wait(20)
    assert members.served(2) == set(OTHERS)


def test_a_member_that_stopped_first_waits_for_the_last_which_waits_for_none(three_members):
    members = three_members()
    members.kill(0)
    members.kill(1)
    assert members.delete(2) == OK
    members.kill(2)
    members.cluster.add()  # a newcomer knows of no deletion, and must not vouch for that
    members.start(0, 1)
    assert [members.served(number) for number in (0, 1)] == [Standing.WAITING] * 2
    members.kill(0, 1, 3)
    members.start(2)
    assert members.served(2) == set(OTHERS)
    members.start(0, 1)
    assert [members.served(number) for number in (0, 1)] == [set(OTHERS)] * 2


def test_a_newcomer_carries_deletions_after_all_who_made_them_have_gone(three_members):
    members = three_members()
    members.kill(2)
    assert members.delete(0) == OK
    members.add()
    members.kill(0, 1)
    members.start(2)
    members.node(2).mail.exchanges.append(members.node(3).mail.address)
    members.cluster.wait(5)
    assert members.served(2) == set(OTHERS)


def test_a_stop_of_all_may_last_longer_than_deletions_are_remembered(three_members):
    members = three_members(deletions_kept_s=20)
    members.kill(0, 1, 2)
    members.cluster.wait(10_000)
    members.start(0, 1, 2)
    assert [members.served(number) for number in range(3)] == [{*KEYS, *OTHERS}] * 3


@pytest.mark.parametrize("cause", ["time", "count", "forgotten"])
def test_a_member_whose_deletions_are_not_all_known_withholds_over_restarts(
    cause, three_members, monkeypatch
):
    monkeypatch.setattr(deletion_log, "MAX_DELETIONS", 2)
    members = three_members(deletions_kept_s=20 if cause == "time" else 1000)
    members.kill(2)
    for key in KEYS * (cause == "count"):
        assert members.delete(0, [key]) == OK
    if cause == "forgotten":
        members.forget(2)
    for _ in range(2):
        members.start(2)
        assert members.served(2) is Standing.OUTDATED
    members.node(2).journal.admit()
    members.cluster.wait(5)
    members.start(2)
    assert set(OTHERS) <= members.served(2)


def test_a_deletion_is_aborted_if_no_member_with_files_can_note_it(three_members):
    members = three_members()
    members.add(has_files=False)
    members.kill(0, 1, 2)
    assert members.delete(3) == ABORTED


def test_a_deletion_is_aborted_if_fewer_journals_than_copies_can_note_it(three_members):
    members = three_members(copies=2)
    members.kill(2)
    assert members.delete(0) == OK
    members.kill(1)
    assert members.delete(0, OTHERS) == ABORTED


@pytest.mark.parametrize("number", [2, 3], ids=["with files", "without files"])
@pytest.mark.parametrize("own_rumors", [0, 9])
def test_a_member_that_is_forgotten_while_cut_off_withholds_until_admitted(
    number, own_rumors, three_members
):
    members = three_members()
    members.add(has_files=False)
    for _ in range(2):
        members.store(number, KEYS, persistent=False)
        members.cluster.cut_off(number)
        members.cluster.wait(60)
        for _ in range(own_rumors):
            members.node(number).roster.announce(members.now(number))
        members.forget(number)
        assert members.delete(0) == OK
        members.cluster.site.network.cuts.clear()
        for _ in range(200):
            assert KeyStatus.OK not in members.call(0, "exist", KEYS)
            members.cluster.site.network.run(SECOND // 10)
        assert members.served(number) is Standing.OUTDATED
        assert members.delete(0) == OK
        members.node(number).journal.admit()
        members.cluster.wait(90)
        assert members.agent(number).serves


def test_the_member_that_stopped_last_withholds_if_it_was_forgotten(three_members):
    members = three_members()
    members.kill(0, 1)
    members.kill(2)
    members.start(0, 1)
    members.forget(2)
    assert members.delete(0) == OK
    members.start(2)
    assert members.served(2) is Standing.OUTDATED


def test_a_draining_member_gets_no_custody_and_is_not_awaited_until_it_asks_after_its_drain(
    three_members,
):
    members = three_members()
    giver, heir, _ = nodes = [members.node(number) for number in range(3)]
    first, second, third = (each.roster.me.member.files_id for each in nodes)

    async def end_drain_before_an_answer_arrives():
        answer = heir.journal.answer(giver.roster.me, giver.journal.question())
        giver.drain(members.now(0), draining=False)
        giver.follow_journal(members.now(0))
        giver.journal.merge(heir.roster.me, answer)
        return set(giver.journal.custody), set(heir.journal.awaited)

    loop = members.agent(0).loop
    loop.call_soon(giver.drain, members.now(0))
    members.cluster.wait(5)
    assert loop.wait_for(end_drain_before_an_answer_arrives()) == (set(), {third})
    members.cluster.wait(5)
    assert (giver.journal.custody, heir.journal.awaited) == ({second, third}, {first, third})


@pytest.mark.parametrize("restarts", [False, True])
def test_new_members_with_copies_confirm_no_delete_until_all_seeds_are_met(restarts, new_cluster):
    members = Members(new_cluster(ADDRESSES, 2))
    machines = [members.cluster.add() for _ in range(4)]
    machines[1].agent.kill(loses_power=True)
    members.cluster.wait()
    if restarts:
        members.start(0, 2, 3)
        members.cluster.wait(15)
    for number in 0, 2, 3:
        assert len(members.node(number).roster.peers) == 2
        assert members.call(number, "delete", KEYS) == ABORTED
    members.start(1)
    for number in 0, 2, 3:
        assert members.call(number, "delete", KEYS) == {KeyStatus.NOT_FOUND}


def test_a_founded_cluster_needs_only_one_seed_for_a_restart_and_a_join(new_cluster):
    members = Members(new_cluster(ADDRESSES, 2))
    members.add()
    members.add(has_files=False)
    members.cluster.wait()
    members.agent(1).kill(loses_power=True)
    members.start(0)
    members.add(has_files=False)
    members.cluster.wait(10)
    assert not any(members.node(number).awaits_seed for number in (0, 2))


def test_a_cancelled_save_leaves_its_deletions_to_the_next(new_cluster):
    machine = new_cluster(ADDRESSES, 1).start(2)[0]
    member = machine.agent.member
    deletion = member.node.new_deletion()
    deletion.keys = KEYS[0]

    async def save_twice():
        await member.deletions.save()
        member.node.journal.note(deletion)
        cancelled = asyncio.create_task(member.deletions.save())
        await asyncio.sleep(0)
        cancelled.cancel()
        return await member.deletions.save()

    assert machine.agent.loop.wait_for(save_twice())
    parts = JournalFile([machine.disk.folder], None).read([str(machine.disk.folder)])
    assert deletion.id in [each.id for part in parts for each in part.deletions]
