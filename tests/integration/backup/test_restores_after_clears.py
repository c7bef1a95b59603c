"""``backup.restore_from`` brings back nothing that a later clear took, and all that it spared."""

import shutil
from contextlib import closing
from hashlib import sha256
from pathlib import Path

import pytest

from host_driver.control import ControlClient
from host_driver.tasks import outcome_of, request_for
from kvlane.errors import ConfigError
from kvlane.limits import MAX_CLEARED_NAMES
from tests.support.agent import customers
from tests.support.backup.backups import run, running, target_in
from tests.support.cluster import clusters
from tests.support.conversations.chats import heard, host, say
from tests.support.storage.quota_files import Access, files_at
from tests.support.storage.tenant_files import CACHE, KEPT
from tests.support.waiting import wait_until

NAMES = "shop/eu/old", "shop/eu", "shop", "bank"
PLAIN = Access(None, has_policy=False)
CLEARS = "--namespace=shop", "--tenant=shop/eu", "--namespace=shop/eu/old --persistent"
LEFT = [0, len(KEPT), len(KEPT), len(CACHE) + len(KEPT)]
NO_CLEARS = b'{"format": 1, "removals": {}}'
pytestmark = pytest.mark.slow


def fill(agent):
    for name in NAMES:
        PLAIN.store(agent, name, CACHE, persistent=False)
        PLAIN.store(agent, name, KEPT)


def counts(agent):
    return [PLAIN.count(agent, name, [*CACHE, *KEPT]) for name in NAMES]


def back_up_and_clear(agent):
    run(agent, "clear --yes --persistent")  # an earlier clear takes nothing of the backup
    fill(agent)
    run(agent, "backup create")
    for options in CLEARS:
        run(agent, f"clear --yes {options}")
    assert counts(agent) == LEFT


@pytest.mark.parametrize("has_files", [True, False])
def test_a_lone_agent_repeats_the_later_clears_of_its_record(tmp_path, address, has_files):
    state = f"--set=state.directory={tmp_path / 'state'}", f"--set=control.listen={address}"
    (tmp_path / "state").mkdir()
    with running(*state, *files_at(tmp_path / "old"), target_in(tmp_path / "target")) as agent:
        with host(agent, NAMES[0]) as dpu:
            (chat := dpu.conversation("held")).hold(3600)
            said = say(chat, 0, 21)
        back_up_and_clear(agent)
    files = files_at(tmp_path / "new") if has_files else ()
    options = *state, *files, target_in(tmp_path / "target", "restore_from")
    with running(*options) as agent:
        assert counts(agent) == LEFT
        with host(agent, NAMES[0]) as dpu:
            assert heard(dpu.conversation("held")) == said
        PLAIN.store(agent, NAMES[0], KEPT, persistent=has_files)
    with running(*options) as agent:
        assert counts(agent)[0] == len(KEPT) * has_files
        run(agent, "backup restore")
        assert counts(agent) == [len(CACHE) + len(KEPT)] * len(NAMES)


def test_a_clear_of_one_customer_is_repeated_for_that_one(tmp_path, address):
    state = f"--set=state.directory={tmp_path}", f"--set=control.listen={address}"
    with running(*state, target_in(tmp_path / "target")) as agent:
        with host(agent, customers.NAMESPACE) as dpu:
            keys = [customers.keys_of(salt, 2) for salt in ("ann", "bob")]
            assert all(customers.store(dpu, each) for each in keys)
        run(agent, "backup create")
        assert run(agent, "clear --yes --tenant=shop/ann")["cleared_blocks"] == 2
    restoring = target_in(tmp_path / "target", "restore_from")
    with running(*state, restoring) as agent, host(agent, customers.NAMESPACE) as dpu:
        assert [customers.count_found(dpu, each) for each in keys] == [0, 2]


def lose_a_cleared_node(cluster, folder):
    """Return the other node, and the options of the lost one's successor."""
    other = cluster.add(*clusters.files_in(folder / "other"))
    lost = cluster.add(*clusters.files_in(folder / "lost"), target_in(folder / "target"))
    cluster.settle()
    back_up_and_clear(lost)
    clusters.destroy(lost, folder / "lost")
    cluster.settle()
    clusters.command(other, "forget", lost.address)
    return other, (*clusters.files_in(folder / "new"), target_in(folder / "target", "restore_from"))


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_node_repeats_its_clusters_later_clears_before_it_serves(tmp_path, is_interrupted):
    with clusters.cluster_of(0, clusters.shared(copies=1)) as cluster:
        other, options = lose_a_cleared_node(cluster, tmp_path)
        options += (f"--set=cluster.seeds=[{other.address}]",)
        if is_interrupted:
            other.kill()
            (first := cluster.add(*options)).kill()
            options += (f"--set=cluster.listen={first.address}",)
            other = clusters.restart(cluster, other, *clusters.files_in(tmp_path / "other"))
        new = cluster.add(*options)
        assert counts(new) == counts(other) == LEFT


def serve_without_the_record(cluster, folder, later_clears=0):
    """Return a restored node, and a function that starts one which knows of the clears."""
    with clusters.cluster_of(0, clusters.shared(copies=1)) as former:
        other, options = lose_a_cleared_node(former, folder)
        if later_clears:
            clear_others(other, later_clears)
    (record,) = (folder / "target/clears").iterdir()  # as if the target had been away
    record.write_bytes(sha256(NO_CLEARS).hexdigest().encode() + b"\n" + NO_CLEARS)
    new = cluster.add(*options)
    assert counts(new) == [len(CACHE) + len(KEPT)] * len(NAMES)
    (witness := folder / "witness").mkdir()
    shutil.copy(folder / "other/generations.json", witness)
    return new, lambda: cluster.add(*clusters.files_in(witness))


def wait_for_repeats(agent):
    wait_until(lambda: agent.log.read_text().count("on all running nodes") == len(CLEARS))


def test_a_late_clear_is_repeated_on_all_nodes_and_spares_newer_persistent_blocks(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=2)) as cluster:
        files = clusters.files_in(tmp_path / "peer")
        peer = cluster.add(*files, target_in(tmp_path / "later"))
        new, add_witness = serve_without_the_record(cluster, tmp_path)
        clusters.await_repair(cluster)
        assert counts(peer) == counts(new)  # the peer takes copies
        for name in NAMES:
            PLAIN.store(peer, name, [20])
        PLAIN.store(peer, NAMES[0], KEPT[:1])  # a cleared block is written anew
        run(peer, "backup create")
        late = add_witness()
        wait_for_repeats(new)
        left = [1, *LEFT[1:]]
        assert counts(new) == counts(peer) == counts(late) == left
        assert all(PLAIN.count(new, name, [20]) for name in NAMES)
    with running(*files_at(tmp_path / "last"), target_in(tmp_path / "later", "restore_from")) as a:
        assert counts(a)[0] == 1
        assert all(PLAIN.count(a, name, [20]) for name in NAMES)


def test_a_late_clear_reaches_a_node_that_was_away(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=2)) as cluster:
        cluster.add(*clusters.files_in(tmp_path / "first"))
        peer = cluster.add(*(files := clusters.files_in(tmp_path / "peer")))
        new, add_witness = serve_without_the_record(cluster, tmp_path)
        clusters.await_repair(cluster)
        assert counts(peer) == counts(new)
        peer.kill()
        cluster.settle()
        add_witness()
        wait_for_repeats(new)
        new = clusters.restart(cluster, new, *clusters.files_in(tmp_path / "new"))
        peer = clusters.restart(cluster, peer, *files)
        assert counts(peer) == counts(new) == LEFT


@pytest.mark.parametrize(("task", "before_ms"), [("clear persistent", 1), ("clear", 1 << 63)])
def test_a_malformed_repeat_is_refused(task, before_ms):
    with running() as agent, closing(ControlClient(agent.control, 60_000)) as control:
        request = request_for(task, persistent_before_ms=before_ms)
        with pytest.raises(ConfigError, match="persistent_before_ms"):
            outcome_of(control.run_task(request), None)


def has_a_clear(target):
    return any(NO_CLEARS not in each.read_bytes() for each in target.glob("clears/[!.]*"))


def both(target):
    return target_in(target), target_in(target, "restore_from")


@pytest.mark.parametrize("has_files", [True, False])
def test_clears_outlast_total_losses_beside_the_backups(tmp_path, has_files):
    def files(name):
        return files_at(tmp_path / name) if has_files else ()

    with running(*files_at(tmp_path / "old"), target_in(target := tmp_path / "target")) as agent:
        back_up_and_clear(agent)
        run(agent, "backup prune --keep=1")
        run(agent, "backup verify")
    with running(*files("second"), *both(target)) as agent:
        assert counts(agent) == LEFT
        run(agent, "clear --yes --persistent --tenant=bank")
    with running(*files("third"), *both(target)) as agent:
        assert counts(agent) == [*LEFT[:-1], 0]
        assert "deleted after this backup are back" in run(agent, "backup restore")["notes"][0]


def test_a_whole_cluster_is_restored_without_its_cleared_blocks(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=2)) as cluster:
        nodes = [
            cluster.add(*clusters.files_in(tmp_path / f"old-{e}"), target_in(tmp_path / e))
            for e in "ab"
        ]
        cluster.settle()
        fill(nodes[0])
        for each in nodes:
            run(each, "backup create")
        for options in CLEARS:
            run(nodes[0], f"clear --yes {options}")
    with clusters.cluster_of(0, clusters.shared(copies=2)) as cluster:
        nodes = [
            cluster.add(*clusters.files_in(tmp_path / f"new-{e}"), *both(tmp_path / e))
            for e in "ab"
        ]
        cluster.settle()
        assert counts(nodes[0]) == counts(nodes[1]) == LEFT
        assert " back." not in nodes[0].log.read_text()


def test_a_clear_does_not_concern_other_agents_backups_in_a_shared_target(tmp_path):
    with running(*files_at(tmp_path / "a"), target_in(target := tmp_path / "target")) as first:
        fill(first)
        seed = run(first, "backup create")["backup"]
        with running(*both(target)) as clone, running(target_in(target)) as stranger:
            run(first, "backup create")
            for each in clone, stranger:
                run(each, "clear --yes --persistent")
        with running(*both(target)) as successor:
            assert counts(successor) == [len(CACHE) + len(KEPT)] * len(NAMES)
        (target / "clears/notes.txt").touch()
        newest = run(first, f"backup prune --remove={seed}") and run(first, "backup list")
        assert len(list((target / "clears").iterdir())) == 3  # first's and the clone's too
        run(first, f"backup prune --remove={newest['backups'][0]['id']}")
        assert [each.name for each in (target / "clears").iterdir()] == ["notes.txt"]


@pytest.mark.parametrize("has_mount_point", [False, True])
def test_a_clear_ends_without_its_target_and_is_saved_later(tmp_path, has_mount_point):
    with running(*files_at(tmp_path / "old"), target_in(target := tmp_path / "target")) as agent:
        fill(agent)
        run(agent, "backup create")
        target.rename(tmp_path / "unmounted")
        if has_mount_point:
            target.mkdir()
        assert "not yet recorded" in run(agent, "clear --yes --persistent")["notes"][0]
        if has_mount_point:
            target.rmdir()  # it has stayed empty
        assert not target.exists()
        (tmp_path / "unmounted").rename(target)
        wait_until(lambda: has_a_clear(target))
    with running(target_in(target, "restore_from")) as agent:
        assert not any(counts(agent))
    next((target / "clears").iterdir()).write_text("damaged")
    with running(*both(target)) as agent, closing(ControlClient(agent.control, 60_000)) as control:
        assert not any(counts(agent))
        wait_until(lambda: "clears/" in control.stats().conditions["restore_incomplete"])


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_a_start_on_a_bare_mount_point_tells_of_a_clear_that_is_not_saved(tmp_path, is_upgrade):
    options = *files_at(tmp_path / "old"), target_in(target := tmp_path / "target")
    with running(*options) as agent:
        fill(agent)
        run(agent, "backup create")
    if is_upgrade:
        (tmp_path / "old/backup-target.json").unlink()
    target.rename(tmp_path / "unmounted")
    target.mkdir()
    with running(*options) as agent, closing(ControlClient(agent.control, 60_000)) as control:
        assert "not yet recorded" in run(agent, "clear --yes --persistent")["notes"][0]
        wait_until(lambda: "has no backup" in control.stats().conditions.get("backup_failed", ""))
        (tmp_path / "unmounted").rename(target)
        wait_until(lambda: has_a_clear(target))
    with running(target_in(target, "restore_from")) as agent:
        assert not any(counts(agent))


def clear_others(agent, count):
    names = [f"other/{number}" for number in range(count)]
    with closing(ControlClient(agent.control, 60_000)) as control:
        outcome_of(control.run_task(request_for("clear namespaces", namespaces=names)), None)


def conditions_of(agent):
    with closing(ControlClient(agent.control, 60_000)) as control:
        return control.stats().conditions


@pytest.mark.parametrize("cause", ["older than", "damaged", "missing"])
@pytest.mark.parametrize("has_files", [True, False])
def test_a_backup_with_unknown_clears_is_restored_only_on_command(tmp_path, has_files, cause):
    with running(*files_at(tmp_path / "old"), target_in(target := tmp_path / "target")) as agent:
        with host(agent, NAMES[0]) as dpu:
            (chat := dpu.conversation("held")).hold(3600)
            said = say(chat, 0, 21)
        back_up_and_clear(agent)
        if cause == "older than":
            clear_others(agent, MAX_CLEARED_NAMES)
        backup = run(agent, "backup list")["backups"][0]["id"]
    if cause == "damaged":
        next((target / "clears").iterdir()).write_text("damaged")
    if cause == "missing":
        shutil.rmtree(target / "clears")
    with running(*(files_at(tmp_path / "new") if has_files else ()), *both(target)) as agent:
        assert not any(counts(agent))
        with host(agent, NAMES[0]) as dpu:
            assert heard(dpu.conversation("held")) == said
        wait_until(lambda: cause in conditions_of(agent).get("restore_incomplete", ""))
        run(agent, "backup create")
        run(agent, "backup prune --keep=1")
        run(agent, f"backup restore {backup}")
        assert counts(agent) == [len(CACHE) + len(KEPT)] * len(NAMES)
        wait_until(lambda: "restore_incomplete" not in conditions_of(agent))


@pytest.mark.parametrize("harm", [Path.unlink, lambda path: path.write_text("damaged")])
def test_a_harmed_record_fails_the_verification_until_the_next_backup(tmp_path, harm):
    with running(*files_at(tmp_path / "files"), target_in(target := tmp_path / "target")) as agent:
        back_up_and_clear(agent)
        harm(*(target / "clears").iterdir())
        assert "clears/" in run(agent, "backup verify", 2)
        run(agent, "backup create")
        run(agent, "backup verify")
        newest = run(agent, "backup list")["backups"][-1]["id"]
        run(agent, f"backup prune --remove {newest}")
    with running(*both(target)) as agent:
        assert counts(agent) == LEFT


def test_a_backup_that_is_older_than_the_clusters_record_costs_other_nodes_nothing(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=1)) as cluster:
        other, options = lose_a_cleared_node(cluster, tmp_path)
        run(other, "clear --yes --persistent")
        clear_others(other, MAX_CLEARED_NAMES)
        PLAIN.store(other, "bank", [20])
        new = cluster.add(*options)
        assert not any(counts(new))
        assert PLAIN.count(new, "bank", [20])
        wait_until(lambda: "older than" in conditions_of(new).get("restore_incomplete", ""))


@pytest.mark.parametrize("cause", ["older than", "clears/"])
def test_an_incomplete_restore_shows_after_kills_until_the_loss_is_accepted(tmp_path, cause):
    with running(*files_at(tmp_path / "old"), target_in(target := tmp_path / "target")) as agent:
        back_up_and_clear(agent)
        clear_others(agent, MAX_CLEARED_NAMES)
    if cause == "clears/":
        next((target / "clears").iterdir()).write_text("damaged")
    for _ in ("restore", "restart"):
        with running(*files_at(tmp_path / "new"), *both(target)) as agent:
            wait_until(lambda: cause in conditions_of(agent).get("restore_incomplete", ""))
    for options in [target_in(target)], both(target):
        with running(*files_at(tmp_path / "new"), *options) as agent:
            assert "restore_incomplete" not in conditions_of(agent)


def test_a_late_record_that_has_lost_clears_takes_only_the_restored_blocks(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=1)) as cluster:
        peer = cluster.add(*clusters.files_in(tmp_path / "peer"))
        PLAIN.store(peer, "bank", [20])
        new, add_witness = serve_without_the_record(cluster, tmp_path, MAX_CLEARED_NAMES)
        assert counts(peer) == counts(new)  # the peer caches what it has fetched
        PLAIN.store(new, "bank", [21])
        late = add_witness()
        wait_until(lambda: "older than" in conditions_of(new).get("restore_incomplete", ""))
        wait_until(lambda: "all tenants has ended on all running" in new.log.read_text())
        assert not any(counts(new) + counts(peer) + counts(late))
        assert PLAIN.count(late, "bank", [20, 21]) == 2


def test_a_late_record_that_has_lost_clears_spares_blocks_that_were_handed_over(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=1)) as cluster:
        peer = cluster.add(*clusters.files_in(tmp_path / "peer"))
        PLAIN.store(peer, "bank", [20])
        new, add_witness = serve_without_the_record(cluster, tmp_path, MAX_CLEARED_NAMES)
        cluster.settle()
        clusters.command(peer, "leave")
        peer.kill()
        add_witness()
        wait_until(lambda: "all tenants has ended on all running" in new.log.read_text())
        assert not any(counts(new))
        assert PLAIN.count(new, "bank", [20])


def test_a_record_that_fills_up_after_a_restore_takes_no_restored_block(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=1)) as cluster:
        other, options = lose_a_cleared_node(cluster, tmp_path)
        new = cluster.add(*options)
        cluster.settle()
        for each in other, new:
            clear_others(each, MAX_CLEARED_NAMES)
        new = clusters.restart(cluster, new, *options)
        assert counts(new) == LEFT
        assert "restore_incomplete" not in conditions_of(new)


def test_thousands_of_later_clears_take_only_their_blocks(tmp_path):
    with running(*files_at(tmp_path / "old"), target_in(target := tmp_path / "target")) as agent:
        back_up_and_clear(agent)
        clear_others(agent, MAX_CLEARED_NAMES - len(CLEARS) - 1)
    with running(*both(target)) as agent:
        assert counts(agent) == LEFT
        assert "restore_incomplete" not in conditions_of(agent)


def test_a_scheduled_backup_comes_before_the_record_is_full(tmp_path):
    options = *files_at(tmp_path / "files"), target_in(tmp_path / "target")
    with running(*options) as agent:
        fill(agent)
        run(agent, "backup create")
        clear_others(agent, MAX_CLEARED_NAMES // 2)
    with running(*options, "--set=backup.every_s=86400") as agent:
        wait_until(lambda: len(run(agent, "backup list")["backups"]) == 2)


def test_a_clear_before_the_first_backup_is_no_trouble(tmp_path):
    for _ in ("start", "restart"):
        with running(*files_at(tmp_path / "files"), target_in(tmp_path / "target")) as agent:
            fill(agent)
            assert not run(agent, "clear --yes --persistent").get("notes")
            assert "backup_failed" not in conditions_of(agent)
