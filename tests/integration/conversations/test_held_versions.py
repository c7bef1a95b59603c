"""A hold keeps the version that has asked for it, at real agents."""

from unittest.mock import patch

import numpy as np
import pytest

from dpu_agent.base.environment import THIS_MACHINE
from host_driver import ConversationClient, errors
from kvlane.control.conversations import ListedBlock, blocks_of, commit_id_for
from kvlane.limits import MAX_LEASES
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import disks, run, running, target_in
from tests.support.cluster.clusters import cluster_of, files_in, shared
from tests.support.conversations.chats import (
    BLOCK_BYTES,
    BLOCK_TOKENS,
    chain,
    figure,
    flood,
    host,
    stats,
    tokens_of,
)
from tests.support.waiting import wait_until

TWO_VERSIONS = "--set=conversations.versions=2"
SMALL = "--capacity=1MiB", "--block-bytes=16384", TWO_VERSIONS


class Engine:
    """Stores blocks, and commits them to the session "s" as vLLM's connector does."""

    def __init__(self, dpu):
        self.dpu, self.calls = dpu, dpu.conversation("s")._calls

    def turn(self, seed, lease=None, *, blocks=4, ttl_s=600):
        keys = [bytes(key) for key in chain(self.dpu, tokens_of(seed, blocks * BLOCK_TOKENS))]
        assert self.dpu.store(keys, np.ones((blocks, BLOCK_BYTES), np.uint8)).ok.all()
        listed = [
            ListedBlock(key, at * BLOCK_TOKENS, BLOCK_TOKENS, BLOCK_BYTES)
            for at, key in enumerate(keys)
        ]
        if lease is None:
            self.calls.overwrite(listed)
        else:
            self.calls.overwrite_and_hold(listed, ttl_s, lease)
        return keys

    def side_turns(self, count=3):
        for number in range(count):
            self.turn(1000 + number)

    @property
    def numbers(self):
        return [each.number for each in self.calls.read().conversation.versions]

    @property
    def leases(self):
        return sorted(self.calls.read().conversation.leases)


@pytest.fixture
def agent():
    with AgentProcess(*SMALL, "--set=tenants.poor={held_bytes: 65536}") as started:
        yield started


@pytest.fixture
def engine(agent):
    with host(agent) as dpu:
        yield Engine(dpu)


def test_a_held_version_outlasts_later_ones_and_a_flood_until_its_release(agent, engine):
    keys = engine.turn(0, "")
    engine.side_turns()
    flood(engine.dpu, 3 << 20)
    assert (engine.numbers, engine.dpu.exist(keys).all()) == ([1, 3, 4], True)
    with pytest.raises(errors.ConversationNotFoundError, match="versions 1, 3 to 4; name"):
        engine.calls.read(2)
    engine.calls.hold(0)
    assert figure(agent, "held_bytes") == 0
    engine.side_turns(1)
    assert engine.numbers == [4, 5]
    wait_until(lambda: not engine.dpu.exist(keys).any())


@pytest.mark.slow
def test_a_lease_that_has_run_out_keeps_nothing_while_another_runs(engine):
    engine.turn(0, "long")
    engine.turn(1, "short", ttl_s=0.001)
    end_ms = engine.calls.read().conversation.leases["short"]
    wait_until(lambda: THIS_MACHINE.wall_ms() > end_ms)
    engine.side_turns()
    assert engine.numbers == [1, 4, 5]


@pytest.mark.slow
@pytest.mark.parametrize("others_come", ["before the hold", "after the hold"])
def test_the_held_version_is_the_requests_own_whatever_others_commit(agent, engine, others_come):
    hold = engine.calls.hold
    with host(agent) as dpu:

        def hold_among_others(*told):
            Engine(dpu).side_turns(3 * (others_come == "before the hold"))
            held = hold(*told)
            Engine(dpu).side_turns(3 * (others_come == "after the hold"))
            return held

        with patch.object(engine.calls, "hold", hold_among_others):
            keys = engine.turn(0, "")
    engine.side_turns()
    assert list(engine.calls.read(engine.numbers[0]).blocks.keys) == keys


def undoing_holds(calls, count, left_s):
    """Shorten the next holds at once, as if the side that has them had become a fork."""
    hold, undone = calls.hold, [left_s] * count

    def hold_and_undo(*told):
        held = hold(*told)
        if undone:
            hold(undone.pop())
        return held

    return patch.object(calls, "hold", hold_and_undo)


@pytest.mark.slow
@pytest.mark.parametrize("left_s", [0, 100], ids=["new lease", "renewal"])
def test_a_commit_that_misses_its_hold_is_repeated_or_fails(engine, left_s):
    with undoing_holds(engine.calls, 1, left_s):
        engine.turn(0, "")
    engine.side_turns()
    assert engine.numbers == [2, 4, 5]
    assert engine.calls.read().conversation.leases[""] > THIS_MACHINE.wall_ms() + 100_000
    with undoing_holds(engine.calls, 3, left_s), pytest.raises(errors.ConversationUnavailableError):
        engine.turn(1, "")


@pytest.mark.slow
@pytest.mark.parametrize("is_gone", [False, True])
def test_a_hold_that_misses_its_version_commits_it_again(engine, is_gone):
    keys, calls = engine.turn(0), engine.calls
    blocks = blocks_of(calls.read().blocks)
    calls.change(fork={"name": "keeps the blocks"})
    calls.overwrite(blocks, commit_id := commit_id_for(""))
    engine.side_turns(3 * is_gone)
    calls.hold_commit(blocks, commit_id, 600)
    engine.side_turns()
    assert engine.numbers[0] == (6 if is_gone else 2)
    assert list(calls.read(engine.numbers[0]).blocks.keys) == keys


@pytest.mark.slow
def test_holds_keep_one_version_for_each_lease_at_most(engine):
    for seed in range(2 * MAX_LEASES):
        engine.turn(seed, f"lease {seed % MAX_LEASES}", blocks=1)
    with pytest.raises(errors.CapacityError, match="leases at most"):
        engine.turn(99, "one too many", blocks=1)
    engine.side_turns()
    assert engine.numbers == [*range(MAX_LEASES + 1, 2 * MAX_LEASES + 1), 35, 36]


@pytest.mark.slow
def test_a_tenants_limit_refuses_the_hold_or_the_version_and_leaves_the_other(agent):
    with host(agent, "poor") as dpu:
        engine = Engine(dpu)
        with pytest.raises(errors.OverQuotaError):
            engine.turn(0, "a", blocks=9)
        assert (engine.numbers, engine.leases) == ([1], [])
        engine.calls.change(drop=True)
        engine.turn(1, "a")
        with pytest.raises(errors.OverQuotaError):
            engine.turn(2, "b", blocks=9)
        assert (engine.numbers, engine.leases) == ([1], ["a", "b"])
        assert figure(agent, "held_bytes") == 4 * BLOCK_BYTES


@pytest.mark.slow
def test_a_drop_frees_the_held_version(agent, engine):
    keys = engine.turn(0, "")
    engine.side_turns()
    ConversationClient(agent.control).drop("s")
    assert (figure(agent, "held_bytes"), engine.dpu.exist(keys).any()) == (0, False)


@pytest.mark.hard
@pytest.mark.slow
def test_a_held_version_outlasts_a_crash(tmp_path):
    options = *SMALL, f"--nvme={tmp_path}", "--nvme-capacity=8MiB", "--nvme-segment=512KiB"
    with AgentProcess(*options) as agent, host(agent) as dpu:
        keys = Engine(dpu).turn(0, "a")
        agent.process.kill()
    with AgentProcess(*options) as agent, host(agent) as dpu:
        (engine := Engine(dpu)).side_turns()
        assert (engine.numbers, dpu.exist(keys).all()) == ([1, 3, 4], True)


@pytest.mark.slow
def test_a_held_version_is_restored_from_a_backup(tmp_path):
    backups = tmp_path / "backups"
    options = *disks(tmp_path / "files"), target_in(backups), TWO_VERSIONS
    with running(*options) as agent, host(agent) as dpu:
        keys = (engine := Engine(dpu)).turn(0, "a")
        engine.side_turns()
        run(agent, "backup create")
    with running(target_in(backups, "restore_from"), TWO_VERSIONS) as agent, host(agent) as dpu:
        (engine := Engine(dpu)).side_turns()
        assert (engine.numbers, dpu.exist(keys).all()) == ([1, 6, 7], True)


@pytest.mark.slow
def test_a_held_version_moves_with_its_conversation_and_is_in_its_copy(tmp_path):
    with cluster_of(0, shared(copies=2), "--set=cluster.network=local", TWO_VERSIONS) as cluster:
        first, second, third = cluster.add_together([files_in(tmp_path / name) for name in "abc"])
        cluster.settle()
        with host(first) as dpu:
            Engine(dpu).side_turns(1)
        with host(second) as dpu:
            keys = Engine(dpu).turn(0, "a")
        with host(third) as dpu:
            Engine(dpu).side_turns()
        third.kill()
        with host(first) as dpu:
            (engine := Engine(dpu)).side_turns(1)
            assert (engine.numbers, dpu.exist(keys).all()) == ([2, 5, 6], True)
        assert figure(first, "forked") == figure(second, "forked") == 0


@pytest.mark.slow
@pytest.mark.parametrize("copies", [1, 2])
def test_only_a_hold_writes_an_engines_blocks_on_any_node(tmp_path, copies):
    quota = "--set=tenants.chat={stored_bytes: 1GiB}"  # so an idle SSD writes nothing down
    with cluster_of(0, shared(copies=copies), "--set=cluster.network=local", quota) as cluster:
        nodes = cluster.add_together([files_in(tmp_path / name) for name in "ab"])
        cluster.settle()

        def blocks_on_ssds():
            return sum(stats(node).device_counters["nvme_blocks"] for node in nodes)

        keys = []
        for seed, node in enumerate(nodes):  # the second turn moves the conversation
            with host(node) as dpu:
                keys += Engine(dpu).turn(seed)
        with host(nodes[1]) as dpu:
            assert (blocks_on_ssds(), dpu.exist(keys).all()) == (0, True)
            Engine(dpu).calls.hold(600)
        assert blocks_on_ssds() == copies * len(keys)
