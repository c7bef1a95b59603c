"""A restore erases no newer NVMe value, and leaves all members with the same one."""

import itertools
import zlib

import numpy as np
import pytest

from dpu_agent.backup.repository import Repository
from dpu_agent.cluster.protocol.deletions.value_marks import ValueMarks
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.cluster.protocol.stamps import RESTORED_SPAN_NS
from dpu_agent.nvmeof.values import ties
from dpu_agent.nvmeof.values.member_survey import MemberSurvey
from dpu_agent.nvmeof.values.restoring import ValueSurvey
from kvlane.errors import CapacityError, KvlaneError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    forget,
    heal,
    part,
    retrieve_value,
    store_value,
)
from tests.world.agents.cluster import host_of

pytestmark = pytest.mark.slow
in_both_places = pytest.mark.parametrize("stores", [1, 2], ids=["other place", "same place"])
OLD, NEW = (each + zlib.crc32(each).to_bytes(4, "little") for each in (b"old", b"new"))
"""They have the same checksum."""


def store_and_back_up(machine, value, stores=1):
    for _ in range(stores):
        store_value(machine, value)
    machine.agent.loop.wait_for(machine.agent.back_up(machine.backups))


def restore(machine, source, **options):
    """Return the number of overwritten values that stay out."""
    outcome = machine.agent.loop.wait_for(machine.agent.restore(source.backups, **options))
    return outcome.figures.get("outdated_values", 0)


def values_of(machines):
    return set(map(retrieve_value, machines))


@pytest.fixture
def lost_holder(new_cluster, stores):
    """A cluster whose first member has backed up OLD, and whose last has died with NEW."""
    cluster = new_cluster(ADDRESSES, 1)
    first, _, holder = cluster.start(3)
    store_and_back_up(first, OLD)
    store_and_back_up(holder, NEW, stores)
    holder.agent.kill()
    cluster.wait(10)
    return cluster


@in_both_places
def test_a_forgotten_member_brings_its_newer_value_back_after_a_restore(lost_holder):
    first, second, holder = lost_holder.machines
    forget(first, holder)
    lost_holder.wait(2)
    assert restore(first, first) == 1
    assert values_of([first, second]) == {None}
    lost_holder.restart(holder)
    lost_holder.wait(5)
    holder.agent.loop.wait_for(holder.agent.member.deletions.admit(drops=False))
    lost_holder.wait(5)
    assert restore(holder, first) == restore(first, first) == 0
    assert values_of(lost_holder.machines) == {NEW}


@in_both_places
def test_a_newer_backup_restores_its_value_while_the_holder_is_silent(lost_holder):
    first, second, holder = lost_holder.machines
    assert [restore(first, first), restore(second, holder)] == [1, 0]
    assert values_of([first, second]) == {NEW}


@in_both_places
def test_an_overwritten_value_returns_on_request_once_the_holder_is_forgotten(lost_holder):
    first, second, holder = lost_holder.machines
    assert restore(first, first, overwritten_values=True) == 1
    forget(first, holder)
    lost_holder.wait(2)
    assert restore(first, first, overwritten_values=True) == 0
    assert values_of([first, second]) == {OLD}


@pytest.fixture
def deleted_key(new_cluster, stores):
    """A cluster whose first member has backed up OLD, and whose second NEW, before a Delete."""
    cluster = new_cluster(ADDRESSES, 2)
    first, second, _ = cluster.start(3)
    store_and_back_up(first, OLD)
    store_and_back_up(second, NEW, stores)
    first.agent.loop.wait_for(first.agent.nvme.delete(b"key"))
    return cluster


@pytest.fixture
def early_surveys(monkeypatch):
    """Restores find no value on other members, as if they had asked just before it came."""
    monkeypatch.setattr(MemberSurvey, "whereabouts", ValueSurvey.whereabouts)


@pytest.mark.parametrize("stores", [2])
def test_a_deleted_value_is_restored_only_when_all_members_answer(deleted_key):
    first, second, _ = deleted_key.machines
    part(deleted_key, first)
    assert [restore(first, first), restore(second, second)] == [1, 1]
    heal(deleted_key)
    assert values_of(deleted_key.machines) == {None}
    assert [restore(second, second), restore(first, first)] == [0, 0]
    assert values_of(deleted_key.machines) == {NEW}


@in_both_places
@pytest.mark.usefixtures("early_surveys")
def test_members_agree_after_two_have_restored_different_values(deleted_key, monkeypatch):
    first, second, _ = deleted_key.machines
    monkeypatch.setattr(ties, "_OFFSETS_PER_PLACE", 3)  # no room for a hash
    part(deleted_key, first)
    for each in first, second:
        restore(each, each)
    assert retrieve_value(second) == NEW
    assert OLD in [each.content for each in first.disk.blocks.values()]
    heal(deleted_key)
    assert values_of(deleted_key.machines) in ({OLD}, {NEW})
    store_value(first, b"later")
    assert values_of(deleted_key.machines) == {b"later"}


@pytest.mark.parametrize("stores", [1])
@pytest.mark.usefixtures("early_surveys")
def test_a_store_right_after_a_deletion_outranks_a_restored_value(deleted_key, monkeypatch):
    assert 3 * ties._OFFSETS_PER_PLACE < RESTORED_SPAN_NS
    monkeypatch.setattr(ties, "_OFFSETS_PER_PLACE", 15 * SECOND)
    monkeypatch.setattr("dpu_agent.nvmeof.values.cluster_values.RESTORED_SPAN_NS", 46 * SECOND)
    first, second, _ = deleted_key.machines
    part(deleted_key, first)
    store_value(second, b"later")
    assert restore(first, first) == 0
    heal(deleted_key)
    assert values_of(deleted_key.machines) == {b"later"}


@in_both_places
def test_a_member_without_the_namespace_turns_no_value_back(stores, new_cluster):
    cluster = new_cluster(ADDRESSES, 1)
    cluster.site.without_nvmeof = {host_of(2)}
    first, second, third = cluster.start(3)
    store_value(first, OLD)
    with pytest.MonkeyPatch.context() as patch:  # a backup of an earlier release has no marks
        patch.setattr(type(first.agent.values), "known", lambda _: ValueMarks())
        store_and_back_up(first, OLD, 0)
    store_and_back_up(second, NEW, stores)
    assert restore(third, first) == 0
    cluster.wait(5)
    assert not third.disk.blocks
    assert values_of([first, second]) == {NEW}


@pytest.mark.parametrize("stores", [1])
def test_a_store_that_is_forgotten_during_a_restore_keeps_its_rank(lost_holder, monkeypatch):
    first, second, holder = lost_holder.machines
    logs = [each.agent.member.node.journal.log for each in (first, second)]
    survey, surveys = MemberSurvey.whereabouts, []

    async def forget_and_survey(replicas, places):
        surveys.append(places)
        if len(surveys) == 2:  # the first one is for the plan
            for log in logs:  # or one member would learn it again from the other
                for deletion in list(log):
                    log.forget(deletion)
        return await survey(replicas, places)

    monkeypatch.setattr(MemberSurvey, "whereabouts", forget_and_survey)
    restore(first, first)
    assert (len(surveys), len(first.disk.blocks)) == (2, 1)
    lost_holder.restart(holder)
    heal(lost_holder)
    assert values_of(lost_holder.machines) == {NEW}


@pytest.mark.parametrize("stores", [1])
def test_a_restore_is_refused_if_marks_may_be_missing(lost_holder, monkeypatch):
    first = lost_holder.machines[0]
    monkeypatch.setattr("dpu_agent.cluster.protocol.deletions.value_marks.MAX_VALUE_MARKS", 16)
    with pytest.raises(CapacityError, match="too many NVMe namespaces"):
        restore(first, first)


@pytest.fixture
def cached_value(new_cluster, stores):
    """A cluster that has lost the only keeper of a value, which its second member has read."""
    cluster = new_cluster(ADDRESSES, 1)
    first, reader, lost = cluster.start(3)
    store_and_back_up(lost, OLD)
    for _ in range(stores):
        store_value(lost, NEW)
    assert retrieve_value(reader)
    lost.agent.kill()
    cluster.wait(10)
    forget(first, lost)
    cluster.wait(2)
    return cluster


@pytest.mark.parametrize("stores", [0, 1, 2])
@pytest.mark.parametrize("restorer", [0, 1], ids=["elsewhere", "at the reader"])
def test_a_restore_persists_a_value_that_is_left_only_as_cache(restorer, stores, cached_value):
    *left, lost = cached_value.machines
    assert restore(left[restorer], lost) == restore(left[1 - restorer], lost) == 0
    assert left[restorer].disk.blocks
    assert not left[1 - restorer].disk.blocks
    for each in left:
        each.agent.kill(loses_power=True)
        cached_value.restart(each)
    cached_value.wait(10)
    assert values_of(left) == {NEW if stores else OLD}


@pytest.mark.parametrize("stores", [1])
def test_a_restore_reports_a_cached_value_that_it_cannot_persist(cached_value, monkeypatch):
    first, _, lost = cached_value.machines
    monkeypatch.setattr(first.agent.parts.blocks, "spare_persistent_bytes", lambda: 0)
    with pytest.raises(CapacityError, match="1 persistent NVMe values exist only as cache"):
        restore(first, lost)


@pytest.mark.parametrize("stores", [0])
@pytest.mark.parametrize("moment", range(1, 5))
def test_a_cached_value_that_goes_during_a_restore_is_restored(moment, cached_value, monkeypatch):
    first, reader, lost = cached_value.machines
    survey, surveys = MemberSurvey._survey, itertools.count(1)

    async def evict_afterwards(self, keys):
        found = await survey(self, keys)
        if next(surveys) == moment:
            reader.agent.parts.blocks.store.delete(keys)
        return found

    monkeypatch.setattr(MemberSurvey, "_survey", evict_afterwards)
    assert restore(first, lost) == 0
    assert len(first.disk.blocks) == 1
    assert values_of([first, reader]) == {OLD}


@pytest.mark.parametrize("stores", [1])
def test_a_restore_asks_a_slow_member_again(deleted_key, monkeypatch):
    first, second, _ = deleted_key.machines
    edge, is_slow = first.agent.member.edge, itertools.cycle([True, False])
    search = edge.search

    async def miss_every_other_answer(way, keys):
        found = await search(way, keys)
        if way is Search.survey and next(is_slow):
            found.unheard.add(second.agent.member.node.mail.boot)
        return found

    with monkeypatch.context() as patch:
        patch.setattr(edge, "search", miss_every_other_answer)
        assert restore(first, first) == 0
    assert values_of(deleted_key.machines) == {OLD}


@pytest.fixture
def backups_without_stamps(monkeypatch):
    blocks_of = Repository.blocks_of

    def without_stamps(*arguments):
        for entries in map(np.copy, blocks_of(*arguments)):
            entries["stamp"] = 0
            yield entries

    monkeypatch.setattr(Repository, "blocks_of", without_stamps)


def forget_deletions(*machines):
    for journal in (each.agent.member.node.journal for each in machines):
        for deletion in list(journal.log):
            journal.log.forget(deletion)


@pytest.mark.usefixtures("backups_without_stamps")
def test_a_value_without_a_stamp_is_restored_while_a_member_is_down(new_cluster):
    first, second, source = (cluster := new_cluster(ADDRESSES, 1)).start(3)
    store_and_back_up(source, OLD)
    source.agent.kill()
    cluster.wait(10)
    forget_deletions(first, second)
    assert restore(first, source) == 0
    assert len(first.disk.blocks) == 1


@in_both_places
@pytest.mark.parametrize("holder_is", ["running", "down", "forgotten"])
@pytest.mark.usefixtures("backups_without_stamps")
def test_a_value_that_a_restore_has_not_recognised_hides_no_newer(holder_is, stores, new_cluster):
    first, second, holder = (cluster := new_cluster(ADDRESSES, 1)).start(3)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(first.agent.values), "known", lambda _: ValueMarks())
        store_and_back_up(first, OLD)
        store_and_back_up(holder, NEW, stores)
        cluster.wait(1)
        forget_deletions(*cluster.machines)
        if holder_is != "running":
            holder.agent.kill()
            cluster.wait(10)
        restore(first, first)
    assert len(first.disk.blocks) == 1
    if holder_is == "down":
        for each in first, second:
            with pytest.raises(KvlaneError, match="INTERNAL_ERROR"):
                retrieve_value(each)
    elif holder_is == "forgotten":
        forget(first, holder)
        cluster.wait(2)
        assert values_of([first, second]) == {OLD}
    else:
        assert values_of(cluster.machines) == {NEW}


@in_both_places
@pytest.mark.usefixtures("backups_without_stamps")
def test_members_agree_on_one_of_two_unrecognised_values(stores, new_cluster, monkeypatch):
    first, second, _ = (cluster := new_cluster(ADDRESSES, 1)).start(3)
    monkeypatch.setattr(type(first.agent.values), "known", lambda _: ValueMarks())
    store_and_back_up(first, OLD)
    store_and_back_up(second, NEW, stores)
    first.agent.loop.wait_for(first.agent.nvme.delete(b"key"))
    forget_deletions(*cluster.machines)
    assert [restore(first, first), restore(second, second)] == [0, 0]
    assert values_of(cluster.machines) in ({OLD}, {NEW})
    assert len(first.disk.blocks) + len(second.disk.blocks) == 1
