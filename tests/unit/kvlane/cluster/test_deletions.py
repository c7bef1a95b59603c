"""A member that was away serves no block whose DELETE was confirmed meanwhile."""

import pytest

from kvlane.capsule import KeyStatus, Opcode
from kvlane.cluster import deletion_log
from kvlane.cluster.deletions import Standing
from kvlane.cluster.limits import SECOND
from kvlane.cluster.settings import SharedSettings
from kvlane_tools.world.checkers import Hosts
from kvlane_tools.world.fault_mix import chain_of
from kvlane_tools.world.files import Files
from kvlane_tools.world.world import World

KEYS, OTHERS = chain_of(0, 4), chain_of(1, 4)
OK, ABORTED = {KeyStatus.OK}, {KeyStatus.ABORTED}


class Cluster:
    """Three members with files, of which each has all blocks."""

    def __init__(self, **settings):
        self.world = World(0, settings=SharedSettings(**settings))
        self.files, self.members = [Files(number + 1) for number in range(4)], {}
        self.start(0, 1, 2)
        for number in range(3):
            self.store(number, KEYS + OTHERS)

    def run(self, seconds):
        self.world.network.run(seconds * SECOND)

    def start(self, *numbers):
        for number in numbers:
            self.members[number] = self.world.start(number, files=self.files[number])
        self.run(5)

    def stop(self, *numbers, refuses=True):
        for number in numbers:
            self.members[number].is_up, self.members[number].refuses = False, refuses
        self.run(40)

    def store(self, number, keys):
        Hosts(self.world).store(self.members[number], keys, persistent=True)
        self.run(1)

    def delete(self, number, keys=KEYS):
        statuses = Hosts(self.world).call(self.members[number], Opcode.DELETE, keys)
        self.run(3)
        return {KeyStatus.OK if each == KeyStatus.NOT_FOUND else each for each in statuses.values()}

    def served(self, number):
        member = self.members[number]
        return set(member.blocks) if member.serves else member.node.journal.standing


def test_a_deletion_is_confirmed_while_a_member_has_stopped_and_reaches_it_once():
    cluster = Cluster()
    cluster.stop(2)
    assert cluster.delete(0) == OK
    cluster.start(2)
    assert cluster.served(2) == set(OTHERS)
    cluster.store(2, KEYS)
    cluster.stop(0, 1, 2)
    cluster.start(0, 1, 2)
    assert cluster.served(2) == {*KEYS, *OTHERS}


@pytest.mark.slow
def test_a_deletion_is_aborted_while_a_member_may_be_cut_off_and_still_reaches_it():
    cluster = Cluster()
    sides = [frozenset(cluster.members[n].address for n in side) for side in ((0, 1), (2,))]
    cluster.world.network.cuts = [tuple(sides), tuple(sides[::-1])]
    cluster.run(60)
    assert cluster.delete(0) == ABORTED
    cluster.world.network.cuts = []
    cluster.run(20)
    assert cluster.served(2) == set(OTHERS)


def test_a_member_that_stopped_first_waits_for_the_last_which_waits_for_none():
    cluster = Cluster()
    cluster.stop(0)
    cluster.stop(1)
    assert cluster.delete(2) == OK
    cluster.stop(2)
    cluster.start(0, 1, 3)  # a newcomer knows of no deletion, and must not vouch for that
    assert [cluster.served(number) for number in (0, 1)] == [Standing.WAITING] * 2
    cluster.stop(0, 1, 3)
    cluster.start(2)
    assert cluster.served(2) == set(OTHERS)
    cluster.start(0, 1)
    assert [cluster.served(number) for number in (0, 1)] == [set(OTHERS)] * 2


def test_a_newcomer_carries_deletions_after_all_who_made_them_have_gone():
    cluster = Cluster()
    cluster.stop(2)
    assert cluster.delete(0) == OK
    cluster.start(3)
    cluster.stop(0, 1)
    cluster.start(2)
    cluster.members[2].node.mail.exchanges.append(cluster.members[3].address)
    cluster.members[2].flush()
    cluster.run(5)
    assert cluster.served(2) == set(OTHERS)


def test_a_stop_of_all_may_last_longer_than_deletions_are_remembered():
    cluster = Cluster(deletions_kept_s=20)
    cluster.stop(0, 1, 2)
    cluster.run(10_000)
    cluster.start(0, 1, 2)
    assert [cluster.served(number) for number in range(3)] == [{*KEYS, *OTHERS}] * 3


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["time", "count", "forgotten"])
def test_a_member_whose_deletions_are_not_all_known_withholds_over_restarts(cause, monkeypatch):
    monkeypatch.setattr(deletion_log, "MAX_DELETIONS", 2)
    cluster = Cluster(deletions_kept_s=20 if cause == "time" else 1000)
    cluster.stop(2)
    for key in KEYS * (cause == "count"):
        assert cluster.delete(0, [key]) == OK
    if cause == "forgotten":
        cluster.members[0].node.write_off(cluster.members[2].address, cluster.members[0].now)
    for _ in range(2):
        cluster.start(2)
        assert cluster.served(2) is Standing.OUTDATED
    cluster.members[2].node.journal.admit()
    cluster.start()
    cluster.start(2)
    assert set(OTHERS) <= cluster.served(2)


def test_a_deletion_is_aborted_if_no_member_with_files_can_note_it():
    cluster = Cluster()
    cluster.files[3] = None
    cluster.start(3)
    cluster.stop(0, 1, 2)
    assert cluster.delete(3) == ABORTED


@pytest.mark.slow
def test_a_deletion_is_aborted_if_fewer_journals_than_copies_can_note_it():
    cluster = Cluster(copies=2)
    cluster.stop(2)
    assert cluster.delete(0) == OK
    cluster.stop(1)
    assert cluster.delete(0, OTHERS) == ABORTED


def forget(cluster, number):
    asker = cluster.members[0]
    asker.node.write_off(cluster.members[number].address, asker.now)
    asker.flush()
    cluster.run(5)


@pytest.mark.slow
@pytest.mark.parametrize("number", [2, 3], ids=["with files", "without files"])
@pytest.mark.parametrize("own_rumors", [0, 9])
def test_a_member_that_is_forgotten_while_cut_off_withholds_until_admitted(number, own_rumors):
    cluster = Cluster()
    cluster.files[3] = None
    cluster.start(3)
    cut_off = cluster.members[number]
    inside = frozenset([cut_off.address])
    outside = frozenset(each.address for each in cluster.members.values()) - inside
    for _ in range(2):
        Hosts(cluster.world).store(cut_off, KEYS)
        cluster.world.network.cuts = [(inside, outside), (outside, inside)]
        cluster.run(60)
        for _ in range(own_rumors):
            cut_off.node.roster.announce(cut_off.now)
        forget(cluster, number)
        assert cluster.delete(0) == OK
        cluster.world.network.cuts = []
        for _ in range(200):
            found = Hosts(cluster.world).call(cluster.members[0], Opcode.EXIST, KEYS)
            cluster.world.network.run(SECOND // 10)
            assert KeyStatus.OK not in found.values()
        assert cluster.served(number) is Standing.OUTDATED
        assert cluster.delete(0) == OK
        cut_off.node.journal.admit()
        cluster.run(90)
        assert cut_off.serves


def test_the_member_that_stopped_last_withholds_if_it_was_forgotten():
    cluster = Cluster()
    cluster.stop(0, 1)
    cluster.stop(2)
    cluster.start(0, 1)
    forget(cluster, 2)
    assert cluster.delete(0) == OK
    cluster.start(2)
    assert cluster.served(2) is Standing.OUTDATED


def test_a_draining_member_gets_no_custody_and_is_not_awaited_until_it_asks_after_its_drain():
    cluster = Cluster()
    giver, heir = (cluster.members[number].node for number in (0, 1))
    giver.drain(cluster.members[0].now)
    cluster.members[0].flush()
    cluster.run(5)
    answer = heir.journal.answer(giver.roster.me, giver.journal.question())
    giver.drain(cluster.members[0].now, draining=False)
    giver.follow_journal(cluster.members[0].now)
    giver.journal.merge(heir.roster.me, answer)
    assert (giver.journal.custody, heir.journal.awaited) == (set(), {3})
    cluster.members[0].flush()
    cluster.run(5)
    assert (giver.journal.custody, heir.journal.awaited) == ({2, 3}, {1, 3})
