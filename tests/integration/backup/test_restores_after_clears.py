"""``backup.restore_from`` brings back nothing that a later clear took, and all that it spared."""

import shutil

import pytest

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


def test_a_clear_that_a_serving_node_learns_of_spares_its_new_blocks(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=1)) as cluster:
        _, options = lose_a_cleared_node(cluster, tmp_path)
    with clusters.cluster_of(1, clusters.shared(copies=1)) as cluster:
        new = cluster.add(*options)
        PLAIN.store(new, NAMES[0], [20], persistent=False)
        PLAIN.store(new, NAMES[0], [21])
        assert counts(new)[0] == len(CACHE) + len(KEPT)
        (witness := tmp_path / "witness").mkdir()
        shutil.copy(tmp_path / "other/generations.json", witness)
        late = cluster.add(*clusters.files_in(witness))
        wait_until(lambda: new.log.read_text().count("run that clear again") == len(CLEARS))
        late.kill()  # it may have taken its share
        cluster.settle()
        assert counts(new) == LEFT
        assert PLAIN.count(new, NAMES[0], [20, 21]) == 2
