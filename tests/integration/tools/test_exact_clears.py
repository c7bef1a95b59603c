"""A clear takes what it names and nothing else, on whichever way the blocks have come."""

import json
import shutil
from contextlib import contextmanager
from dataclasses import replace

import pytest

import host_driver
from dpu_agent.tenants.owner_names import FILE_NAME, OwnerName
from dpu_agent.tenants.sources import Sources
from host_driver import Namespace
from host_driver.cluster import ClusterClient
from kvlane.limits import MAX_OWNER_NAMES
from tests.support.agent.replays import kvlane
from tests.support.backup.backups import keys_of, refusal_of, run, running, target_in
from tests.support.cluster import clusters
from tests.support.conversations.chats import stats
from tests.support.storage import tenant_files
from tests.support.storage.quota_files import Access, files_at
from tests.support.storage.tenant_files import CACHE, KEPT, NAMESPACES
from tests.support.storage.unreadable_files import make_unreadable
from tests.support.waiting import wait_until

NAMES = "shop/eu/old", "shop/eu/new", "shop/eu", "shop/europe", "shop"
ALL = [*CACHE, *KEPT]
PLAIN = Access(None, has_policy=False)
slow = pytest.mark.slow


def fill(agent, access=PLAIN):
    for name in NAMES:
        access.store(agent, name, CACHE, persistent=False)
        access.store(agent, name, KEPT)


def counts(agent, names=NAMES, access=PLAIN):
    return [access.count(agent, name, ALL) for name in names]


def stop(agent):
    agent.process.terminate()  # which writes the memory out
    assert agent.process.wait() == 0


def require_exact_clears(agent, access=PLAIN):
    """No host connects before the first clear, so the agent knows only what it has saved."""
    assert access.run(agent, "clear --yes --namespace=shop/eu/old")["cleared_blocks"] == 3
    assert access.run(agent, "clear --yes --namespace=shop")["cleared_blocks"] == 3
    assert access.run(agent, "clear --yes --namespace=shop/eu")["cleared_blocks"] == 3
    assert counts(agent, access=access) == [2, 5, 2, 5, 2]
    access.run(agent, "clear --yes --persistent --tenant=shop/eu")
    assert counts(agent, access=access) == [0, 0, 0, 5, 2]


@pytest.mark.parametrize(
    ("before", "after", "has_policy"),
    [
        pytest.param("{weight: 2}", "{weight: 2}", False, id="no share"),
        pytest.param("{weight: 2}", "{share: 0.3}", False, id="new share", marks=slow),
        pytest.param("{share: 0.3}", "{stored_bytes: 1GiB}", True, id="policy", marks=slow),
    ],
)
def test_a_clear_is_exact_after_a_restart(tmp_path, before, after, has_policy):
    access = Access(tmp_path, has_policy=has_policy)
    options = *files_at(tmp_path / "files"), *access.options
    with running(*options, f"--set=tenants.shop/eu={before}") as agent:
        fill(agent, access)
        stop(agent)
    with running(*options, f"--set=tenants.shop/eu={after}") as agent:
        require_exact_clears(agent, access)


@slow
def test_a_start_with_unreadable_names_is_refused_and_replaces_nothing(tmp_path):
    with running(*files_at(tmp_path)) as agent:
        fill(agent)
    make_unreadable(path := tmp_path / FILE_NAME)
    assert f"{path} is unreadable" in refusal_of(*files_at(tmp_path))
    assert path.is_symlink()


@slow
def test_a_retired_model_is_found_with_all_its_ranks_after_a_crash(tmp_path):
    first = Namespace(name="team/vllm 0123abcd", model="old", tensor_size=2)
    ranks = first, replace(first, name="team/vllm 4567abcd", tensor_rank=1)
    other, keys = replace(first, name="team/vllm 89abcdef", model="new"), keys_of(range(3))
    with running(*files_at(tmp_path)) as agent:
        for key, namespace in zip(keys, (*ranks, other), strict=True):
            with host_driver.connect_sync(agent.control, namespace=namespace) as dpu:
                assert dpu.store([key], [b"block"], persistent=True).ok.all()
    with running(*files_at(tmp_path)) as agent:
        assert repr(first.name) in run(agent, "clear --yes --namespace=team/vllm", 2)
        kvlane("clear", agent.control, "--yes", "--persistent", "--namespace", first.name)
        with host_driver.connect_sync(agent.control, namespace=other) as dpu:
            assert dpu.exist(keys).tolist() == [False, False, True]


@slow
def test_the_ranks_of_a_model_are_found_on_nodes_that_know_only_their_own():
    first = Namespace(name="team/vllm 0123abcd", model="old", tensor_size=2)
    ranks = first, replace(first, name="team/vllm 4567abcd", tensor_rank=1)
    with clusters.cluster_of(2) as cluster:
        for agent, rank in zip(cluster.agents, ranks, strict=True):
            with host_driver.connect_sync(agent.control, namespace=rank) as dpu:
                assert dpu.store([dpu.root_key], [b"block"]).ok.all()
        done = kvlane("clear", agent.control, "--yes", "--json", "--namespace", first.name)
        assert json.loads(done.stdout)["cleared_blocks"] == 2


@slow
def test_a_clear_is_exact_after_a_restore_and_a_restore_takes_a_part_without_a_share(tmp_path):
    target = target_in(tmp_path / "target")
    with running(*files_at(tmp_path / "first"), target) as agent:
        fill(agent)
        run(agent, "backup create")
    with running(*files_at(tmp_path / "second"), target) as agent:
        run(agent, "backup restore --tenant=shop/eu")
        assert counts(agent) == [5, 5, 5, 0, 0]
    with running(*files_at(tmp_path / "third"), target) as agent:
        run(agent, "backup restore")
    with running(*files_at(tmp_path / "third")) as agent:
        require_exact_clears(agent)


@contextmanager
def heir_of(folder, way):
    """Yield a lone agent with the blocks that a node has got from the files in ``giver``."""
    with clusters.cluster_of(0) as cluster:
        giver, heir = (cluster.add(*files_at(folder / name)) for name in ("giver", "heir"))
        cluster.settle()
        if way == "fetch":
            assert counts(heir) == [5] * len(NAMES)
        else:
            assert not ClusterClient(giver.control).drain().left_blocks
        stop(giver)
        stop(heir)
    for name in ("members.json", "deletions.journal"):
        (folder / "heir" / name).unlink(missing_ok=True)
    with running(*files_at(folder / "heir")) as agent:
        yield agent


@slow
def test_a_clear_is_exact_after_a_drain_of_blocks_from_files(tmp_path):
    with running(*files_at(tmp_path / "giver")) as agent:
        fill(agent)
        stop(agent)
    with heir_of(tmp_path, "drain") as agent:
        require_exact_clears(agent)


@slow
def test_a_clear_is_exact_after_a_fetch(tmp_path):
    with running(*files_at(tmp_path / "giver")) as agent:
        fill(agent)
        stop(agent)
    with heir_of(tmp_path, "fetch") as agent:
        assert run(agent, "clear --yes --namespace=shop/eu/old")["cleared_blocks"] == 5
        assert counts(agent) == [0, 5, 5, 5, 5]


@contextmanager
def agent_with_old_blocks(folder, way):
    if way == "drain":
        shutil.move(folder / "files", folder / "giver")
        with heir_of(folder, way) as agent:
            yield agent
        return
    options = *files_at(folder / way), target_in(folder / "target")
    with running(*options) as agent:
        if way == "restore":
            run(agent, "backup restore")
    with running(*options) as agent:
        yield agent


@slow
@pytest.mark.parametrize("way", ["files", "restore", "drain"])
def test_blocks_of_release_0_4_0_that_may_be_anothers_are_announced_and_left(tmp_path, way):
    tenant_files.unpack(tmp_path)
    with agent_with_old_blocks(tmp_path, way) as agent:
        for options, left in [
            (["--namespace=shop"], 6),
            (["--namespace=shop/big/model"], 9),
            (["--tenant=shop/eu", "--persistent"], 10),
        ]:
            done = kvlane("clear", agent.control, "--yes", "--json", *options, exit_code=1)
            outcome = json.loads(done.stdout)
            assert (outcome["cleared_blocks"], outcome["doubtful_blocks"]) == (0, left)
            assert "clear tenant 'shop'" in outcome["notes"][0]
            assert f"{left} blocks will stay" in done.stderr
        assert "is unknown" in run(agent, "clear --yes --namespace=stranger", 2)
        PLAIN.store(agent, "shop/eu/model", [9], persistent=False)
        assert run(agent, "clear --yes --tenant=shop/eu", 1)["cleared_blocks"] == 1
        assert counts(agent, NAMESPACES) == [5, 5, 5, 5]
        run(agent, "clear --yes --persistent --tenant=shop")
        assert counts(agent, NAMESPACES) == [0, 0, 0, 5]


@slow
@pytest.mark.parametrize("way", ["files", "drain"])
def test_blocks_of_a_former_share_without_a_name_are_reported(tmp_path, way):
    tenant_files.unpack(tmp_path)
    (tmp_path / "files/isolation.json").unlink()  # as before release 0.4.0
    with agent_with_old_blocks(tmp_path, way) as agent:
        outcome = run(agent, "clear --yes --persistent --tenant=shop", 1)
        assert (outcome["cleared_blocks"], outcome["doubtful_blocks"]) == (10, 10)
        assert "clear all tenants" in outcome["notes"][0]
        assert counts(agent, NAMESPACES) == [0, 0, 5, 5]


@slow
def test_a_part_of_a_tenant_is_not_restored_from_a_backup_of_release_0_4_0(tmp_path):
    tenant_files.unpack(tmp_path)
    with running(*files_at(tmp_path / "new"), target_in(tmp_path / "target")) as agent:
        assert "not told apart" in run(agent, "backup restore --tenant=shop/eu", 2)
        run(agent, "backup restore --tenant=shop/big")
        assert counts(agent, NAMESPACES) == [0, 0, 5, 0]


@slow
def test_blocks_whose_names_are_lost_are_reported_until_their_hosts_return(tmp_path):
    with running(*files_at(tmp_path)) as agent:
        fill(agent)
        stop(agent)
    (tmp_path / FILE_NAME).unlink()
    with running(*files_at(tmp_path)) as agent:
        wait_until(lambda: "5 namespaces" in stats(agent).conditions.get("owner_names_lost", ""))
        outcome = run(agent, "clear --yes --namespace=shop/eu/old", 1)
        assert (outcome["cleared_blocks"], outcome["doubtful_blocks"]) == (3, 12)
        assert counts(agent) == [2, 5, 5, 5, 5]
        wait_until(lambda: "owner_names_lost" not in stats(agent).conditions)
        run(agent, "clear --yes --persistent --tenant=shop/eu")
        assert counts(agent) == [0, 0, 0, 5, 5]


@slow
def test_a_start_forgets_names_without_blocks_once_they_crowd_the_file(tmp_path):
    with running(*files_at(tmp_path)) as agent:
        fill(agent)
        stop(agent)
    names = Sources().names
    names.read([str(tmp_path)])
    names.paths = [tmp_path / "missing" / FILE_NAME]  # so that no name costs a sync
    names.learn(idle := [OwnerName.of_namespace(f"idle/{n}") for n in range(MAX_OWNER_NAMES)])
    for each in idle:
        names.keep(each.id)
    names.add_folder(tmp_path)
    assert names.is_full
    with running(*files_at(tmp_path)):
        assert (tmp_path / FILE_NAME).read_bytes().count(b"\n") == 1 + len(NAMES)
    with running(*files_at(tmp_path)) as agent:
        require_exact_clears(agent)
