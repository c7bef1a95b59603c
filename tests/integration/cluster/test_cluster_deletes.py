"""A DELETE in a cluster is confirmed only if no member can bring the block back."""

from __future__ import annotations

import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

import host_driver
from host_driver import KeyStatus
from kvlane.errors import AgentUnreachableError, ConversationUnavailableError, DrainingError
from kvlane_tools.cluster.local import LocalAgent
from kvlane_tools.command_line.main import main
from tests.support.cluster.clusters import (
    cluster_of,
    command,
    files_in,
    host_of,
    keys_of,
    restart,
    retrieved,
    shared,
    store,
)
from tests.support.conversations.chats import figure, host, say, stats
from tests.support.driver.driver_calls import frozen
from tests.support.waiting import wait_until

KEYS = keys_of(1, 4)
OK, NOT_FOUND, ABORTED = ({KeyStatus[name]} for name in ("OK", "NOT_FOUND", "ABORTED"))


def delete_at(agent: LocalAgent) -> set[int]:
    with host_of(agent) as dpu:
        return set(dpu.delete(KEYS).tolist())


def stop(agent: LocalAgent) -> None:
    agent.process.terminate()
    assert agent.process.wait() == 0


def conditions(agent: LocalAgent) -> dict[str, str]:
    return dict(stats(agent).conditions)


@pytest.mark.slow
def test_a_member_learns_the_deletions_of_its_absence_before_it_serves(tmp_path: Path) -> None:
    holders, askers, kept = (
        files_in(tmp_path / "holder"),
        files_in(tmp_path / "asker"),
        keys_of(2, 4),
    )
    with cluster_of(0) as cluster:
        holder, asker = cluster.add(*holders), cluster.add(*askers)
        cluster.settle()
        with host_of(holder) as dpu:
            store(dpu, np.concatenate([KEYS, kept]), persistent=True)
        stop(holder)
        wait_until(lambda: asker.figures()["left_members"] == 1)
        assert delete_at(asker) == NOT_FOUND
        wait_until(lambda: "deletions are noted" in conditions(asker).get("member_away", ""))

        asker.kill()
        holder = cluster.add(*holders)  # at another address, and alone
        with pytest.raises(DrainingError, match=f"waits to hear from {asker.address}"):
            host_of(holder)
        cluster.add(*askers)
        with host_of(holder) as dpu:
            assert retrieved(dpu, np.concatenate([KEYS, kept])) == [False] * 4 + [True] * 4


@pytest.mark.slow
def test_a_delete_is_aborted_while_it_is_unknown_whether_a_member_runs(tmp_path: Path) -> None:
    holders, askers = files_in(tmp_path / "holder"), files_in(tmp_path / "asker")
    with cluster_of(0) as cluster:
        holder, asker = cluster.add(*holders), cluster.add(*askers)
        cluster.settle()
        with host_of(holder) as dpu:
            store(dpu, KEYS, persistent=True)
        stop(holder)
        wait_until(lambda: asker.figures()["left_members"] == 1)
        stop(asker)
        asker = restart(cluster, asker, *askers)  # no running member has seen the holder stop
        newcomer = cluster.add()
        cluster.settle()
        assert [delete_at(asker), delete_at(newcomer)] == [ABORTED, ABORTED]
        wait_until(lambda: "answers ABORTED" in conditions(asker).get("member_away", ""))
        with host_of(cluster.add(*holders)) as dpu:
            assert not any(retrieved(dpu, KEYS))
        cluster.settle()
        assert delete_at(newcomer) == NOT_FOUND


@pytest.mark.slow
def test_status_prints_the_command_that_ends_the_trouble_of_a_lost_pod() -> None:
    with cluster_of(2, "--set=cluster.network=local") as cluster:
        stays, lost = cluster.agents
        with frozen(lost.process.pid):  # a lost pod's address refuses no connection
            successor = cluster.add()
            named = f"`kvlane cluster forget {lost.address}`"
            for agent in stays, successor:
                wait_until(lambda agent=agent: named in conditions(agent).get("member_away", ""))
            assert delete_at(stays) == ABORTED
            assert "a DELETE is not confirmed: " + lost.address in stays.log.read_text()
            with host(stays) as talker:
                say(chat := talker.conversation("a"), 1, 5)
                with pytest.raises(ConversationUnavailableError, match="`kvlane status` prints"):
                    chat.drop()

                line = CliRunner().invoke(main, ["status", stays.control]).output.splitlines()[-1]
                assert line == command(stays, "status").splitlines()[-1]
                program, *words = shlex.split(line)
                assert (program, CliRunner().invoke(main, words).exit_code) == ("kvlane", 0)
                for agent in stays, successor:
                    wait_until(lambda agent=agent: "member_away" not in conditions(agent))
                    wait_until(lambda agent=agent: delete_at(agent) == NOT_FOUND)
                talker.conversation("a").drop()
            assert "forget" not in command(stays, "status")
            lost.kill()


@pytest.mark.slow
def test_a_replaced_disk_holds_no_delete_up(tmp_path: Path) -> None:
    with cluster_of(0, "--set=cluster.network=local") as cluster:
        stays, mended = (cluster.add(*files_in(tmp_path / name)) for name in "ab")
        cluster.settle()
        stop(mended)
        restart(cluster, mended, *files_in(tmp_path / "new"))
        cluster.settle()
        wait_until(lambda: delete_at(stays) == NOT_FOUND)
        wait_until(lambda: mended.address in conditions(stays).get("member_away", ""))


@pytest.mark.slow
def test_a_member_that_was_away_too_long_withholds_until_an_operator_decides(
    tmp_path: Path,
) -> None:
    folders = [files_in(tmp_path / name) for name in ("kept", "dropped", "stays")]
    with cluster_of(0, shared(deletions_kept_s=1)) as cluster:
        *late, stays = cluster.add_together(folders)
        cluster.settle()
        for seed, agent in enumerate(late):
            with host_of(agent) as dpu, host(agent) as talker:
                store(dpu, keys_of(seed, 4), persistent=True)
                say(talker.conversation(str(seed)), seed, 5)
        for agent in late:
            stop(agent)
        with host_of(stays) as dpu:
            wait_until(lambda: dpu.delete(keys_of(9, 1))[0] != KeyStatus.ABORTED)
            wait_until(lambda: stays.figures()["noted_deletions"] == 0)
            late = [cluster.add(*each) for each in folders[:2]]
            for agent in late:
                wait_until(
                    lambda agent=agent: "for longer" in conditions(agent).get("blocks_withheld", "")
                )
            assert "withholding" in command(stays, "members")
            assert not dpu.exist(keys_of(0, 4)).any()
            assert "withholds nothing" in command(stays, "keep", exit_code=2)
            assert command(late[0], "keep", "--json") == {"kept_blocks": 5}
            assert command(late[1], "drop", "--json") == {"dropped_blocks": 5}
            cluster.settle()
            assert [all(retrieved(dpu, keys_of(seed, 4))) for seed in range(2)] == [True, False]
            assert [figure(agent, "kept") for agent in late] == [1, 0]


@pytest.mark.slow
def test_an_outages_deletion_counts_as_refused_until_the_dead_holder_is_forgotten(
    tmp_path: Path,
) -> None:
    with cluster_of(1, "--set=cluster.network=local") as cluster:
        other, holder = cluster.agents[0], cluster.add(*files_in(tmp_path))
        cluster.settle()
        assert "is running" in command(other, "forget", holder.address, exit_code=2)
        with host_driver.connect_sync_with_fallback(holder.control) as dpu:
            store(dpu, KEYS, persistent=True)
            with frozen(other.process.pid):  # the outage lasts until the deletion is made
                holder.kill()
                wait_until(lambda: not dpu.health().uses_agent)
                dpu.delete(KEYS)
            wait_until(lambda: dpu.health().uses_agent and other.figures()["dead_members"])
            assert dpu.health().refused_changes == len(KEYS)
            command(other, "forget", holder.address)
            wait_until(lambda: set(dpu.delete(KEYS).tolist()) == NOT_FOUND)


def test_a_member_that_has_left_without_files_holds_no_delete_up() -> None:
    with cluster_of(2) as cluster:
        stop(cluster.agents[1])
        cluster.settle()
        assert delete_at(cluster.agents[0]) == NOT_FOUND


@pytest.mark.slow
def test_a_confirmed_delete_leaves_no_copy_of_a_block_that_others_are_fetching() -> None:
    with cluster_of(3) as cluster, ThreadPoolExecutor(1) as threads:
        writer, reader, deleter = map(host_of, cluster.agents)
        with writer, reader, deleter:
            for seed in range(20):
                store(writer, keys := keys_of(seed, 64))
                wait_until(lambda keys=keys: reader.exist(keys).all())
                reading = threads.submit(retrieved, reader, keys)
                assert set(deleter.delete(keys).tolist()) == OK
                reading.result()
                assert not reader.exist(keys).any()


@pytest.mark.slow
def test_a_damaged_list_of_members_is_named(tmp_path: Path) -> None:
    (tmp_path / "members.json").write_text('{"format": 1, "members": [[1]]}')
    with cluster_of(0) as cluster, pytest.raises(AgentUnreachableError, match=r"members\.json is"):
        cluster.add(*files_in(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize("stale", [None, 0, pytest.param(1, marks=pytest.mark.hard)])
def test_a_forgotten_member_stays_forgotten_after_a_crash(tmp_path: Path, stale) -> None:
    """The crash comes at once, or between the writes of two copies of the list of members."""
    copies = [tmp_path / name / "members.json" for name in ("a", "b")]
    for copy in copies:
        copy.parent.mkdir()
    options = (*files_in(copies[0].parent), f"--set=state.directory={copies[1].parent}")
    with cluster_of(1, "--set=cluster.network=local") as cluster:
        gone, stays = cluster.agents[0], cluster.add(*options)
        cluster.settle()
        wait_until(lambda: all(c.exists() and gone.address in c.read_text() for c in copies))
        before = copies[0].read_text()
        gone.kill()
        cluster.settle()
        command(stays, "forget", gone.address)
        stays.kill()
        assert not any(gone.address in copy.read_text() for copy in copies)
        if stale is not None:
            copies[stale].write_text(before)
        again = cluster.add(*options)
        assert "member_away" not in conditions(again)
        assert delete_at(again) == NOT_FOUND
