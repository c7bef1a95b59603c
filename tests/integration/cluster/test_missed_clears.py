"""A node that was away during a clear brings back nothing that it took, and loses nothing else."""

import signal
from contextlib import closing

import pytest

from host_driver.control import ControlClient
from host_driver.tasks import outcome_of, request_for
from kvlane.errors import CapacityError
from kvlane.limits import MAX_UNREPEATED_NAMES
from tests.support.backup.backups import run, running, target_in
from tests.support.cluster import clusters
from tests.support.driver.driver_calls import freeze
from tests.support.storage.quota_files import Access
from tests.support.storage.tenant_files import CACHE, KEPT
from tests.support.waiting import wait_until

PLAIN = Access(None, has_policy=False)
pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path):
    """Two of three nodes have the persistent blocks, and the second one has the cache."""
    with clusters.cluster_of(0, clusters.shared(copies=2)) as cluster:
        cluster.add(*clusters.files_in(tmp_path / "a"))
        second = cluster.add(*clusters.files_in(tmp_path / "b"), target_in(tmp_path / "b-backups"))
        cluster.settle()
        for name in "shop", "bank":
            PLAIN.store(second, name, CACHE, persistent=False)
            PLAIN.store(second, name, KEPT)
        run(second, "backup create")
        cluster.add(*clusters.files_in(tmp_path / "c"))
        clusters.await_repair(cluster)
        yield cluster


def kept(agent):
    return [PLAIN.count(agent, name, KEPT) for name in ("shop", "bank")]


def clear_and_store_anew(agent):
    (note,) = run(agent, "clear --yes --tenant=shop --persistent", 1)["notes"]
    assert "clears itself" in note
    PLAIN.store(agent, "shop", KEPT[:1])


@pytest.mark.parametrize("is_known_dead", [True, False])
def test_a_returning_node_runs_a_missed_clear_once_before_it_serves(
    cluster, tmp_path, is_known_dead
):
    first, away, _ = cluster.agents
    away.kill()
    if is_known_dead:
        cluster.settle()
    clear_and_store_anew(first)
    back = cluster.add(*(files := clusters.files_in(tmp_path / "b")))  # at another address
    clusters.await_repair(cluster)
    assert kept(first) == kept(back) == [1, len(KEPT)]
    assert "repeated clear of shop" in back.log.read_text()
    assert "all running nodes" not in back.log.read_text()
    again = clusters.restart(cluster, back, *files)
    assert kept(again) == [1, len(KEPT)]
    assert "repeated clear" not in again.log.read_text()


def test_a_node_that_is_known_only_from_the_list_on_disk_runs_a_missed_clear(cluster, tmp_path):
    first, away, third = cluster.agents
    for each in away, third, first:
        each.kill()
    first = cluster.add(*clusters.files_in(tmp_path / "a"), f"--set=cluster.listen={first.address}")
    cluster.add(*clusters.files_in(tmp_path / "c"), f"--set=cluster.listen={third.address}")
    assert "clears itself" in run(first, "clear --yes --tenant=shop --persistent", 1)["notes"][0]
    back = cluster.add(*clusters.files_in(tmp_path / "b"))
    clusters.await_repair(cluster)
    wait_until(lambda: "all running nodes" in back.log.read_text())  # it might have had 0.4.0
    assert kept(first) == kept(back) == [0, len(KEPT)]
    assert PLAIN.count(first, "shop", CACHE) == 0


def test_a_missed_clear_of_cache_spares_persistent_blocks(cluster, tmp_path):
    first, away, _ = cluster.agents
    away.process.terminate()
    away.process.wait()
    run(first, "clear --yes --tenant=shop", 1)
    assert "is away and may know it" in run(first, "clear --yes --tenant=unknown", 2)
    back = cluster.add(*clusters.files_in(tmp_path / "b"))
    assert [PLAIN.count(back, name, CACHE) for name in ("shop", "bank")] == [0, len(CACHE)]
    assert kept(back) == [len(KEPT)] * 2


def test_a_node_that_was_only_silent_repeats_the_clear_on_all_nodes(cluster):
    first, silent, _ = cluster.agents
    freeze(silent.process.pid)
    wait_until(lambda: first.figures()["dead_members"])
    clear_and_store_anew(first)
    silent.process.send_signal(signal.SIGCONT)
    wait_until(lambda: "all running nodes" in silent.log.read_text())
    clusters.await_repair(cluster)
    assert kept(first) == kept(silent) == [1, len(KEPT)]
    assert PLAIN.count(silent, "shop", CACHE) == 0


def test_a_returned_nodes_former_backup_is_restored_without_the_missed_clear(cluster, tmp_path):
    first, away, _ = cluster.agents
    away.kill()
    clear_and_store_anew(first)
    cluster.add(*clusters.files_in(tmp_path / "b"), target_in(target := tmp_path / "b-backups"))
    wait_until(lambda: any(b"older" in e.read_bytes() for e in target.glob("clears/[!.]*")))
    with running(target_in(target, "restore_from")) as agent:
        assert kept(agent) == [0, len(KEPT)]


@pytest.mark.parametrize("is_known_dead", [True, False])
def test_a_node_with_an_unfinished_repeat_is_no_source_of_the_cleared_tenant(
    cluster, is_known_dead
):
    first, silent, _ = cluster.agents
    assert PLAIN.count(first, "shop", CACHE[:1]) == 1  # opens a peer session
    freeze(silent.process.pid)
    wait_until(lambda: not is_known_dead or first.figures()["dead_members"])
    clear_and_store_anew(first)
    with closing(ControlClient(silent.control, 60_000)) as control:
        with closing(ControlClient(first.control, 60_000)) as rival:
            pause = rival.run_task(request_for("pause for clear", tenant="bank"))
            next(each for each in pause if each.progress.done_bytes)
            silent.process.send_signal(signal.SIGCONT)
            wait_until(lambda: "again" in control.stats().conditions.get("clear_unfinished", ""))
            wait_until(lambda: PLAIN.count(first, "bank", CACHE) == len(CACHE))
            assert PLAIN.count(silent, "shop", CACHE) == len(CACHE)
            assert PLAIN.count(first, "shop", CACHE) == 0
            assert PLAIN.count(first, "shop", KEPT) == 1
        wait_until(lambda: "clear_unfinished" not in control.stats().conditions)
    assert kept(silent) == [1, len(KEPT)]
    PLAIN.store(silent, "shop", CACHE, persistent=False)
    wait_until(lambda: PLAIN.count(first, "shop", CACHE) == len(CACHE))


def test_a_clear_that_could_displace_a_miss_is_refused_until_the_node_is_back(cluster, tmp_path):
    first, away, _ = cluster.agents
    away.kill()
    cluster.settle()
    clear_and_store_anew(first)
    names = [f"bank/{number}" for number in range(MAX_UNREPEATED_NAMES // 2)]
    request = request_for("clear namespaces", namespaces=names)
    with closing(ControlClient(first.control, 60_000)) as control:
        with pytest.raises(CapacityError, match="has caught up"):
            outcome_of(control.run_task(request), None)
        back = cluster.add(*clusters.files_in(tmp_path / "b"))
        clusters.await_repair(cluster)
        assert not outcome_of(control.run_task(request), None).is_flawed
    assert kept(back) == [1, len(KEPT)]


def test_the_namespaces_of_a_full_record_are_repeated_in_one_clear(cluster):
    first, silent, _ = cluster.agents
    freeze(silent.process.pid)
    wait_until(lambda: first.figures()["dead_members"])
    names = ["shop", *(f"bank/{number}" for number in range(MAX_UNREPEATED_NAMES // 2 - 1))]
    with closing(ControlClient(first.control, 60_000)) as control:
        for some in names[:2], names[2:]:
            outcome_of(control.run_task(request_for("clear namespaces", namespaces=some)), None)
    silent.process.send_signal(signal.SIGCONT)
    wait_until(lambda: "1023 more has ended on all running nodes" in silent.log.read_text())
    assert [PLAIN.count(silent, name, CACHE) for name in ("shop", "bank")] == [0, len(CACHE)]
