"""A DELETE in a cluster is confirmed only if no member can bring the block back."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import host_driver
from host_driver import KeyStatus
from host_driver.control import ControlClient
from kvlane.errors import AgentUnreachableError
from kvlane_tools.cluster.local import LocalAgent
from tests.support.clusters import (
    cluster_of,
    command,
    files_in,
    host_of,
    keys_of,
    restart,
    retrieved,
    store,
)
from tests.support.ports import held_address
from tests.support.waiting import wait_until

KEYS = keys_of(1, 4)
OK, NOT_FOUND, ABORTED = ({KeyStatus[name]} for name in ("OK", "NOT_FOUND", "ABORTED"))


def delete_at(agent: LocalAgent) -> set[int]:
    with host_of(agent) as dpu:
        return set(dpu.delete(KEYS).tolist())


def stop(agent: LocalAgent) -> None:
    agent.process.terminate()
    assert agent.process.wait() == 0


def test_a_delete_is_aborted_while_a_member_with_files_restarts(tmp_path: Path) -> None:
    holders, askers = files_in(tmp_path / "holder"), files_in(tmp_path / "asker")
    with cluster_of(0) as cluster:
        holder, asker = cluster.add(*holders), cluster.add(*askers)
        cluster.settle()
        with host_of(holder) as dpu:
            store(dpu, KEYS, persistent=True)
        stop(holder)
        wait_until(lambda: asker.figures()["left_members"] == 1)
        assert delete_at(asker) == ABORTED
        control = ControlClient(asker.control)
        wait_until(lambda: holder.address in control.stats().conditions.get("member_away", ""))
        control.close()

        asker = restart(cluster, asker, *askers)  # no running member remembers the holder
        assert delete_at(asker) == ABORTED
        newcomer = cluster.add()
        cluster.settle()
        assert delete_at(newcomer) == ABORTED

        cluster.add(*holders)  # at another address
        cluster.settle()
        assert [delete_at(asker), delete_at(newcomer)] == [OK, NOT_FOUND]


def test_an_outages_deletion_counts_as_refused_until_the_dead_holder_is_forgotten(
    tmp_path: Path,
) -> None:
    with held_address() as control, cluster_of(1, "--set=cluster.network=local") as cluster:
        other, holder = cluster.agents[0], cluster.add(f"--listen={control}", *files_in(tmp_path))
        cluster.settle()
        assert "is running" in command(other, "forget", holder.address, exit_code=2)
        with host_driver.connect_sync_with_fallback(holder.control) as dpu:
            store(dpu, KEYS, persistent=True)
            holder.kill()
            wait_until(lambda: not dpu.health().uses_agent and other.figures()["dead_members"])
            dpu.delete(KEYS)
            cluster.add(f"--listen={holder.control}")  # another member takes the host
            wait_until(lambda: dpu.health().uses_agent)
            assert dpu.health().refused_changes == len(KEYS)
            command(other, "forget", holder.address)
            wait_until(lambda: set(dpu.delete(KEYS).tolist()) == NOT_FOUND)


def test_a_member_that_has_left_without_files_holds_no_delete_up() -> None:
    with cluster_of(2) as cluster:
        stop(cluster.agents[1])
        cluster.settle()
        assert delete_at(cluster.agents[0]) == NOT_FOUND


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


def test_a_damaged_list_of_members_is_named(tmp_path: Path) -> None:
    (tmp_path / "members.json").write_text('{"format": 1, "members": [[1]]}')
    with cluster_of(0) as cluster, pytest.raises(AgentUnreachableError, match=r"members\.json is"):
        cluster.add(*files_in(tmp_path))
