"""NVMe values stay right after the journal has forgotten their Stores."""

import zlib
from contextlib import AsyncExitStack
from types import SimpleNamespace

import numpy as np
import pytest

from dpu_agent.backup import checkpoint
from dpu_agent.backup.known_blocks import Origin
from dpu_agent.base.key_set import KeySet
from dpu_agent.core.block_entries import TierReader
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.errors import KvlaneError
from tests.support.cluster.operated_cluster import (
    ADDRESSES,
    drop_blocks,
    forget,
    heal,
    part,
    retrieve_value,
    stop,
    store_value,
)
from tests.world.agents.hosts import PLAIN

pytestmark = pytest.mark.slow
KEPT_S = 60


@pytest.fixture
def cluster(new_cluster):
    cluster = new_cluster(ADDRESSES, 2)
    cluster.share(deletions_kept_s=KEPT_S)
    return cluster


def holders_first(cluster, value):
    def lacks(machine):
        return all(each.content != value for each in machine.disk.blocks.values())

    return sorted(cluster.machines, key=lacks)


def test_a_raised_number_of_copies_rules_no_value_out_before_its_repair(cluster):
    cluster.share(copies=1)
    first, _, holder = cluster.start(3)
    store_value(holder, b"value")
    cluster.wait(KEPT_S + 10)
    holder.agent.kill()
    cluster.share(copies=2)
    cluster.wait()
    with pytest.raises(KvlaneError):
        retrieve_value(first)
    cluster.restart(holder)
    cluster.wait()
    holder.agent.kill()
    cluster.wait()
    assert (retrieve_value(first), retrieve_value(first, b"other")) == (b"value", None)


def test_a_forgotten_member_rules_no_value_out_before_its_repair(cluster):
    store_value(cluster.start(4)[0], b"value")
    cluster.wait(KEPT_S + 10)
    holder, lost, *others = holders_first(cluster, b"value")
    for machine in others:
        machine.disk.is_full = True
    lost.agent.kill()
    cluster.wait()
    forget(holder, lost)
    cluster.wait()
    holder.agent.kill()
    for machine in others:  # their memory has had the value
        cluster.restart(machine)
        cluster.wait(10)
    with pytest.raises(KvlaneError):
        retrieve_value(others[0])


@pytest.mark.parametrize("copies", [1, 2])
def test_a_restored_value_gives_way_when_the_newer_one_returns(copies, cluster):
    cluster.share(copies=copies)
    first, second, *_ = cluster.start(2 * copies + 1)
    store_value(first, b"old")
    first.agent.loop.wait_for(first.agent.back_up(first.backups))
    store_value(second, b"newer")
    store_value(second, b"newest")
    cluster.wait(KEPT_S + 10)
    *others, last = holders_first(cluster, b"newest")
    for holder in others[:copies]:
        holder.agent.kill()
    cluster.wait(10)
    last.agent.loop.wait_for(last.agent.restore(first.backups))
    cluster.wait(10)
    for holder in others[:copies]:
        cluster.restart(holder)
    heal(cluster)
    assert set(map(retrieve_value, cluster.machines)) == {b"newest"}


def test_a_failed_store_that_lasts_ends_the_cached_values(cluster):
    store_value(cluster.start(4)[0], b"old")
    *_, writer, reader = holders_first(cluster, b"old")
    assert retrieve_value(reader) == b"old"
    part(cluster, writer)
    with pytest.raises(KvlaneError):
        store_value(writer, b"new")
    heal(cluster)
    store_value(reader, b"later", b"other")
    cluster.wait(KEPT_S + 10)
    assert set(map(retrieve_value, cluster.machines)) == {b"new"}


def test_a_value_whose_last_holder_is_down_at_a_forget_is_not_ruled_out(cluster):
    store_value(cluster.start(4)[0], b"value")
    cluster.wait(KEPT_S + 10)
    holder, lost, third, fourth = holders_first(cluster, b"value")
    holder.agent.kill()
    lost.agent.kill()
    cluster.wait()
    forget(third, lost)
    cluster.wait(5)
    with pytest.raises(KvlaneError):
        retrieve_value(fourth)


def test_a_repair_that_has_not_heard_a_holder_of_a_value_is_repeated(cluster):
    store_value(cluster.start(3)[0], b"value")
    first, second, _ = holders_first(cluster, b"value")
    cluster.wait(1)
    end_older = first.agent.member._values.end_older
    assert first.agent.loop.wait_for(end_older()) == 0
    second.agent.loop.pause()
    assert first.agent.loop.wait_for(end_older()) == 1


@pytest.mark.parametrize("loss", ["damage", "drop", "forget"])
def test_a_value_is_not_ruled_out_if_its_last_holder_has_not_heard_of_a_loss(loss, cluster):
    store_value(cluster.start(4)[0], b"value")
    cluster.wait(KEPT_S + 10)
    holder, lost, third, fourth = holders_first(cluster, b"value")
    stop(lost)
    if loss == "forget":
        cluster.wait(5)
        holder.agent.kill()
        forget(third, lost)
    else:
        stop(holder)
        cluster.wait(KEPT_S + 20 if loss == "drop" else 1)
        cluster.restart(lost)
        cluster.wait(1)
    if loss == "drop":
        drop_blocks(lost)
    elif loss == "damage":
        for key, saved in lost.disk.blocks.items():
            lost.disk.blocks[key] = saved._replace(content=bytes(len(saved.content)))
        lost.agent.loop.wait_for(lost.agent.scrub())
    for seconds in 2, 20:
        cluster.wait(seconds)
        with pytest.raises(KvlaneError):
            retrieve_value(fourth)


def test_a_restart_does_not_count_a_repaired_loss_again(cluster):
    first, _, damaged, restarted = cluster.start(4)
    damaged.agent.member._copies.note_loss()
    cluster.wait()
    cluster.restart(restarted)
    cluster.wait()
    first.agent.kill()
    cluster.wait()
    assert retrieve_value(restarted) is None


def with_crc(value):
    """All such values have the same checksum."""
    return value + zlib.crc32(value).to_bytes(4, "little")


async def supersede(agent, key, value, unfinished):
    """Take a newer value into memory, as a read of another member's does."""
    blocks, keys = agent.parts.blocks, key_rows([key])
    await unfinished.enter_async_context(blocks.superseding(keys))
    await agent.lane.store(agent.session(PLAIN), {key: value}, persistent=False)
    blocks.stamp(keys, agent.member.node.clock.new_stamp())


@pytest.mark.parametrize("has_base", [False, True], ids=["first", "incremental"])
@pytest.mark.parametrize("successor", ["in memory", "in files"])
def test_a_backup_pairs_no_value_with_the_stamp_of_another(
    successor, has_base, cluster, monkeypatch
):
    first, *_ = cluster.start(3)
    agent, wait_for = first.agent, first.agent.loop.wait_for
    store_value(first, old := with_crc(b"old"))
    (key,), blocks = first.disk.blocks, agent.parts.blocks
    keys, listed = key_rows([key]), list(blocks.reader().walk())
    values = {blocks.versions(keys)["stamp"][0]: old}
    unfinished = AsyncExitStack()
    if has_base:
        wait_for(agent.back_up(first.backups))
    if successor == "in files":
        store_value(first, with_crc(b"two"))
        store_value(first, with_crc(b"new"))
        monkeypatch.setattr(TierReader, "walk", lambda _: (each.copy() for each in listed))
    else:
        wait_for(supersede(agent, key, with_crc(b"new"), unfinished))
    values[blocks.versions(keys)["stamp"][0]] = with_crc(b"new")
    assert len(values) == 2
    wait_for(agent.back_up(first.backups))
    wait_for(unfinished.aclose())
    ((stamp, value),) = backed_up(first)
    assert value == values[stamp]


def backed_up(machine):
    """Yield the stamp and the bytes of each block of the newest backup."""
    repository = machine.agent._repository(machine.backups)
    name = repository.ids()[-1]
    for entry in np.concatenate(list(repository.blocks_of(name, repository.read(name)))):
        assert entry["flags"] == EntryFlags.PERSISTENT
        (pack,) = machine.backups.rglob(f"*{bytes(entry['pack']).hex()}*")
        yield entry["stamp"], pack.read_bytes()[entry["offset"] :][: entry["length"]]


@pytest.mark.parametrize("tier", ["memory", "files"])
@pytest.mark.parametrize("stores", [0, 1, 2], ids=["restamped", "other place", "same place"])
def test_a_backup_follows_a_value_that_changes_after_its_listing(
    stores, tier, cluster, monkeypatch
):
    first, *_ = cluster.start(3)
    agent, blocks = first.agent, first.agent.parts.blocks
    store_value(first, value := with_crc(b"-"))
    origin = Origin(bytes(16), bytes(16))
    parts = SimpleNamespace(blocks=blocks, once_persistent=KeySet())
    (listed,) = checkpoint._wanted(parts, origin, blocks.reader(), None)
    listed["flags"] = 0  # as during its Store
    monkeypatch.setattr(checkpoint, "_wanted", lambda *_: [listed.copy()])
    for turn in range(stores):
        store_value(first, value := with_crc(b"%d" % turn))
    keys = key_rows(list(first.disk.blocks))
    blocks.stamp(keys, stamp := agent.member.node.clock.new_stamp())
    if tier == "files":
        blocks.evict_from_upper_tiers(keys)
    agent.loop.wait_for(agent.back_up(first.backups))
    assert list(backed_up(first)) == [(stamp, value)]
