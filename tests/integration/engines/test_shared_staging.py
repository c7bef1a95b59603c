"""The agent copies straight into a rank's staging, and a stopped agent spoils no later load."""

import os
from contextlib import closing

import numpy as np
import pytest

from host_driver.integrations.vllm.protocol.plan import BlockRun
from kvlane.namespace import Namespace
from kvlane.transport.shared_pages import new_shared_pages, shared_pages_at
from kvlane.transport.shm.layout import CHANNEL_ACTIVE
from tests.support.agent_process import AgentProcess
from tests.support.driver.driver_calls import frozen
from tests.support.engines.small_engine import SmallRank
from tests.support.waiting import wait_until

COUNT = 200
SAVED = BlockRun("a", [b"%d" % n for n in range(COUNT)], list(range(COUNT)))
LOADED = BlockRun("b", SAVED.names, list(range(COUNT, 2 * COUNT)))


def is_right(rank):
    saved, loaded = rank.cache.blocks[:COUNT], rank.cache.blocks[COUNT : 2 * COUNT]
    loaded[:] = 0
    return not rank.load(LOADED) and np.array_equal(loaded, saved)


@pytest.mark.slow
def test_the_host_copies_nothing_over_shared_memory_also_after_a_restart(address):
    options = "--link=pcie", f"--listen={address}"
    with closing(SmallRank(address, Namespace(model="m"), 60_000)) as rank:
        for sessions in 1, 2:
            with AgentProcess(*options):
                wait_until(lambda n=sessions: rank.link.figures.connects == n and rank.link.is_up)
                rank.save(SAVED)
                assert is_right(rank)
                assert rank.link._supervisor.switch.session._path.device.moves_alone


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 3])
def test_an_agent_that_is_stopped_in_mid_copy_keeps_only_the_old_staging(threads):
    with (
        AgentProcess("--link=pcie", f"--set=data.workers={threads}") as agent,
        closing(
            SmallRank(agent.control, Namespace(model="m"), 1000, 384 << 10, threads=threads)
        ) as rank,
    ):
        wait_until(lambda: rank.save(SAVED) or is_right(rank))
        wait_until(lambda: is_right(rank) and len(channels_of(rank)) >= threads)
        former = list(rank.loader._staged._buffers)
        wait_until(lambda: fails_in_mid_copy(rank, agent))
        assert all(each.is_spoiled for each in former)
        wait_until(lambda: rank.link.is_up and is_right(rank))
        assert not set(former) & set(rank.loader._staged._buffers)
        assert rank.link._supervisor.switch.session._path.device.moves_alone


def channels_of(rank):
    if (session := rank.link._supervisor.switch.session) is None:
        return []
    queue_pairs = list(session._path.device._connections.qps.values())
    return [each.channel for each in queue_pairs if each.channel]


def fails_in_mid_copy(rank, agent):
    """Stop the agent during a load. If it is copying then, keep it stopped until the load fails."""
    if not (channels := channels_of(rank)):
        return False
    words = channels[-1].mapping.words()
    before = int(words[CHANNEL_ACTIVE // 8])
    rank.loader.begin([LOADED], None)
    while words[CHANNEL_ACTIVE // 8] == before and rank.link.is_up:
        if rank.loader.take_ended():
            return False
        os.sched_yield()
    with frozen(agent.process.pid):
        if is_copying := bool(rank.link.is_up and words[CHANNEL_ACTIVE // 8] & 1):
            wait_until(rank.loader.take_ended)
            assert rank.loader.take_missing()
    if not is_copying:
        wait_until(rank.loader.take_ended)
    return is_copying


def test_a_forked_child_writes_into_pages_of_its_own():
    memory = new_shared_pages(4096)
    if not (child := os.fork()):
        memory[:] = 1
        os._exit(0)
    os.waitpid(child, 0)
    assert not memory.any()


def test_pages_are_unpinned_and_forgotten_with_their_last_view():
    freed = []
    memory = new_shared_pages(4096, freed.append)
    address, view = memory.ctypes.data, memory[1:]
    del memory
    assert not freed
    del view
    assert (freed, shared_pages_at(address)) == ([address], None)
