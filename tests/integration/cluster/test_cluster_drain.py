"""A drain hands persistent blocks over as persistent or says that it has not, and can be undone."""

from __future__ import annotations

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dpu_agent.cluster.journal.journal_file import JournalFile
from host_driver.cluster import ClusterClient
from kvlane.errors import CapacityError, TransferError
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    await_repair,
    cluster_of,
    command,
    destroy,
    files_in,
    host_of,
    keys_of,
    restart,
    retrieved,
    shared,
    store,
)
from tests.support.waiting import wait_until

PERSISTENT, PLAIN = keys_of(1, 40), keys_of(2, 30)
LOSES_ALL = "--set=cluster.device_options={faults: drop=1}"


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("history", ["none", "giver restarted", "heir has copies", "heir has hbm"])
def test_persistent_blocks_survive_a_crash_of_their_heir(tmp_path: Path, history: str) -> None:
    givers, heirs = files_in(tmp_path / "giver"), files_in(tmp_path / "heir")
    if history == "heir has hbm":
        heirs += (f"--set=hbm.capacity_bytes={256 * BLOCK_BYTES}",)
    with cluster_of(1) as cluster:  # the first member has no files
        heir, giver = cluster.add(*heirs), cluster.add(*givers)
        with host_of(giver) as dpu:
            store(dpu, PERSISTENT, persistent=True)
        if history == "giver restarted":
            giver = restart(cluster, giver, *givers)
        with host_of(giver) as dpu:
            store(dpu, PLAIN)
        cluster.settle()
        if history == "heir has copies":
            with host_of(heir) as dpu:
                assert all(retrieved(dpu, PERSISTENT))
        assert ClusterClient(giver.control).hand_over() == (len(PERSISTENT) + len(PLAIN), 0)
        for agent in cluster.running():
            agent.kill()
        with host_of(cluster.add(*heirs)) as dpu:
            assert all(retrieved(dpu, PERSISTENT))


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("heir_joins", ["before the first drain", "between two drains"])
def test_an_heir_serves_alone_after_a_crash_at_the_end_of_a_drain(tmp_path, heir_joins):
    heirs = files_in(tmp_path / "heir")
    with cluster_of(0) as cluster:
        giver = cluster.add(*files_in(tmp_path / "giver"))
        if heir_joins == "between two drains":
            command(giver, "drain")
        heir = cluster.add(*heirs)
        cluster.settle()
        assert ClusterClient(giver.control).hand_over() == (0, 0)
        heir.kill()
        giver.kill()
        saved = JournalFile([tmp_path / "heir"], None).read([str(tmp_path / "heir")])
        # A crash may come after any record that the heir has saved since the first drain.
        since_drain = saved if heir_joins == "between two drains" else saved[-1:]
        assert {tuple(state.awaited) for state in since_drain} == {()}
        with host_of(cluster.add(*heirs)) as dpu:
            store(dpu, PERSISTENT, persistent=True)


@pytest.mark.slow
def test_a_drain_fails_for_blocks_that_no_member_can_persist(tmp_path: Path) -> None:
    with cluster_of(1) as cluster:
        heir, giver = cluster.agents[0], cluster.add(*files_in(tmp_path))
        cluster.settle()
        with host_of(giver) as dpu:
            store(dpu, PERSISTENT, persistent=True)
            store(dpu, PLAIN)
            assert command(giver, "drain", "--json", exit_code=1) == {
                "handed_blocks": len(PLAIN),
                "left_blocks": len(PERSISTENT),
                "left_persistent_blocks": len(PERSISTENT),
                "sessions": 1,
                "handed_conversations": 0,
                "left_conversations": 0,
            }
        giver.kill()
        with host_of(heir) as dpu:
            assert all(retrieved(dpu, PERSISTENT))


def test_a_drain_without_an_heir_is_refused_and_a_running_one_can_be_cancelled() -> None:
    slowly = shared(handover_bytes_per_s=1024)
    with cluster_of(1, slowly) as cluster, ThreadPoolExecutor(1) as threads:
        (giver,) = cluster.agents
        with host_of(giver) as dpu:
            store(dpu, PLAIN)
            with pytest.raises(CapacityError, match="no other node"):
                ClusterClient(giver.control).drain()
            assert not dpu.stats().draining
            heir = cluster.add()
            cluster.settle()

            def heir_sees_a_drain() -> bool:
                return any(each.draining for each in ClusterClient(heir.control).view().members)

            draining = threads.submit(ClusterClient(giver.control).drain)
            wait_until(lambda: dpu.draining and heir_sees_a_drain())
            command(giver, "drain", "--cancel")
            with pytest.raises(TransferError, match="cancelled"):
                draining.result()
            wait_until(lambda: not dpu.draining and not heir_sees_a_drain())
        with host_of(giver) as dpu:
            assert all(retrieved(dpu, PLAIN))


@pytest.mark.slow
def test_a_drain_charges_large_blocks_their_own_bytes() -> None:
    """By the mean length, all large blocks would pass in the first batch, within the rate."""
    large, small = keys_of(1, 48), keys_of(2, 3000)
    options = shared(handover_bytes_per_s=1 << 18), "--capacity=32MiB", "--block-bytes=256KiB"
    with cluster_of(2, *options) as cluster, ThreadPoolExecutor(1) as threads:
        heir, giver = cluster.agents
        with host_of(giver) as dpu, host_of(heir) as at_heir:
            assert dpu.store(large, [bytes(1 << 18)] * len(large)).ok.all()
            assert dpu.store(small, [bytes(16)] * len(small)).ok.all()
            cluster.settle()
            began_s = time.monotonic()
            draining = threads.submit(ClusterClient(giver.control).drain)
            wait_until(lambda: at_heir.stats().store.blocks >= 8)
            command(giver, "drain", "--cancel")
            assert draining.exception() is not None
            batch_bytes, paid_bytes = 2 << 20, (time.monotonic() - began_s) * (1 << 18)
            assert at_heir.stats().store.bytes <= batch_bytes + paid_bytes


@pytest.mark.slow
@pytest.mark.parametrize("persistent", [False, True])
def test_a_silent_member_holds_up_only_its_own_batch(tmp_path: Path, persistent: bool) -> None:
    keys = keys_of(1, 1200)
    patient = shared(call_timeout_ms=60_000), "--capacity=64MiB"
    with cluster_of(0, *patient) as cluster, ThreadPoolExecutor(1) as threads:
        # It still gossips, so it stays a member; only its fetches are lost.
        silent = cluster.add(*files_in(tmp_path / "silent"), LOSES_ALL)
        heir, giver = (cluster.add(*files_in(tmp_path / name)) for name in ("heir", "giver"))
        cluster.settle()
        with host_of(giver) as dpu:
            store(dpu, keys, persistent=persistent)
        cluster.settle()
        draining = threads.submit(ClusterClient(giver.control).hand_over)
        wait_until(lambda: heir.figures()["held_blocks"] >= len(keys) - 256)
        assert "takes no blocks" not in giver.log.read_text(), "the offer must still be open"
        silent.kill()
        assert draining.result() == (len(keys), 0)
        giver.kill()
        with host_of(heir) as dpu:
            assert all(retrieved(dpu, keys))


@pytest.mark.slow
def test_a_drain_outlasts_its_command_and_the_status_shows_its_end() -> None:
    keys = keys_of(1, 200)
    with cluster_of(3, shared(handover_bytes_per_s=1 << 20)) as cluster:
        giver = cluster.agents[-1]
        with host_of(giver) as dpu:
            store(dpu, keys)
        words = "-m", "kvlane_tools.command_line.main", "cluster", "drain", giver.control
        with subprocess.Popen([sys.executable, *words]) as first:
            wait_until(lambda: giver.figures()["drain_running"])
            first.kill()
        wait_until(lambda: giver.figures()["drain_finished"])
        result = "finished; 200 blocks handed over; left: 0 blocks (0 persistent), 0 conversations"
        assert result in " ".join(command(giver, "status").split())
        command(giver, "drain", "--cancel")
        assert not giver.figures()["drain_finished"]


@pytest.mark.slow
def test_a_leave_takes_over_a_running_drain_and_a_cancellation_ends_both() -> None:
    with (
        cluster_of(2, shared(handover_bytes_per_s=1024), "--capacity=64MiB") as cluster,
        ThreadPoolExecutor(2) as threads,
    ):
        giver = cluster.agents[-1]
        with host_of(giver) as dpu:
            store(dpu, keys_of(1, 200))
        first = threads.submit(ClusterClient(giver.control).drain)
        wait_until(lambda: giver.figures()["sent_blocks_total"])
        assert "running; 200 blocks to go" in command(giver, "status")
        second = threads.submit(ClusterClient(giver.control).drain, leaves=True)
        wait_until(lambda: any(e.leaves for e in ClusterClient(giver.control).view().members))
        assert not first.done()
        command(giver, "drain", "--cancel")
        assert {type(each.exception()) for each in (first, second)} == {TransferError}
        assert not giver.figures()["drain_remaining_blocks"]


@pytest.mark.slow
def test_a_repair_shows_its_time_and_restores_every_copy(tmp_path: Path) -> None:
    keys = keys_of(1, 640)
    with cluster_of(0, shared(copies=2, handover_bytes_per_s=4 << 20)) as cluster:
        keeper, lost = (cluster.add(*files_in(tmp_path / name)) for name in "ab")
        cluster.settle()
        with host_of(keeper) as dpu:
            store(dpu, keys, persistent=True)
        destroy(lost, tmp_path / "b")
        takers = cluster.add_together(files_in(tmp_path / name) for name in "cd")
        wait_until(lambda: keeper.figures()["repair_remaining_seconds"])
        await_repair(cluster)
        assert keeper.figures()["repaired_blocks_total"] >= len(keys)
        assert not keeper.figures()["repair_remaining_blocks"]
        assert sum(each.figures()["held_blocks"] for each in takers) >= len(keys)
