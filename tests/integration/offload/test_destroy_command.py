"""After ``kvlane keys destroy`` nothing of the tenant is readable, or the command says what is."""

import re
import shutil
from contextlib import ExitStack
from functools import partial

import pytest

from host_driver import AdminClient
from kvlane_tools.nvme_host import NvmeHost
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.backup.backups import disks, found, run, running, store, target_in
from tests.support.cluster import clusters
from tests.support.conversations.chats import heard, host, say, stats
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.repeating import repeating
from tests.support.storage import tenant_files
from tests.support.storage.quota_files import files_at

CACHE, KEPT, LATER = list(range(60)), list(range(60, 80)), list(range(80, 90))
ALL = CACHE + KEPT + LATER
OWN, OTHER = "team-a/chat", "team-ab"


@pytest.fixture
def keys(tmp_path):
    return KeyPlace(tmp_path)


def encrypting(keys):
    return *keys.agent_options, f"--set=offload.pipeline={AES}"


def destroy(keys, agent, tenant="team-a", exit_code=0):
    return keys.run("destroy", tenant, "--yes", f"--target={agent.control}", exit_code=exit_code)


def fill(agent, name):
    """Store cache, persistent blocks and two conversations; return their tokens."""
    store(agent, CACHE, name, persistent=False)
    store(agent, KEPT, name)
    with host(agent, name) as dpu:
        (held := dpu.conversation("held")).hold(600)
        return [say(held, 0, 40), say(dpu.conversation("unheld"), 1, 40)]


def tokens_of(agent, name):
    with host(agent, name) as dpu:
        versions = [dpu.conversation(each).read() for each in ("held", "unheld")]
        return [[*each.tokens, *each.lost_tokens] for each in versions]


def is_erased(agent, name=OWN):
    return (found(agent, ALL, name), tokens_of(agent, name)) == ([], [[], []])


def stop(agent):
    agent.process.terminate()  # which writes the memory out
    agent.process.wait()


def test_plain_data_in_memory_goes_with_a_tenant_that_has_no_key(keys):
    with running() as agent:
        _, said = fill(agent, OWN), fill(agent, OTHER)
        assert "knows 'team-a', 'team-ab')" in destroy(keys, agent, "team_a", exit_code=2)
        assert "Aborted" in keys.run("destroy", "team-a", f"--target={agent.control}", exit_code=1)
        assert found(agent, KEPT, OWN) == KEPT
        destroy(keys, agent)
        assert is_erased(agent)
        assert (found(agent, ALL, OTHER), tokens_of(agent, OTHER)) == (CACHE + KEPT, said)


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("layout", [(), ("--set=hbm.capacity_bytes=1MiB",)], ids=["two", "three"])
def test_data_from_before_encryption_leaves_all_tiers_for_good(tmp_path, keys, layout):
    options = *disks(tmp_path / "files"), *layout
    with running(*options, "--set=tenants.team-a/chat={share: 0.3}", memory="1MiB") as agent:
        _, said = fill(agent, OWN), fill(agent, OTHER)
        store(agent, KEPT, "team-a/idle")
        stop(agent)
    with running(*options, *encrypting(keys), memory="1MiB") as agent:
        store(agent, LATER, OWN)
        assert "without encryption is left" in keys.destroy("team-a")
        with repeating(partial(found, agent, CACHE + KEPT, OWN)):
            destroy(keys, agent)
        assert is_erased(agent)
        destroy(keys, agent)
    with running(*options, *encrypting(keys), memory="1MiB") as agent:
        assert is_erased(agent)
        assert is_erased(agent, "team-a/idle")
        assert (found(agent, KEPT, OTHER), tokens_of(agent, OTHER)) == (KEPT, said)
        assert fill(agent, OWN) == tokens_of(agent, OWN)
    assert "without encryption is left" in destroy(keys, agent, exit_code=1)


@pytest.mark.slow
def test_nvme_values_from_before_encryption_are_erased(tmp_path, keys):
    namespaces = "--set=nvmeof.namespaces={team-a/kv: {hosts: any, persistent: true}}"
    options = *disks(tmp_path / "files"), "--nvmeof=tcp://127.0.0.1:0", namespaces
    with running(*options) as agent, NvmeHost(agent.nvmeof[0]) as nvme:
        for key, value in (b"a", b"old"), (b"a", b"new"), (b"empty", b""):
            nvme.store(key, value)
    with running(*options, *encrypting(keys)) as agent, NvmeHost(agent.nvmeof[0]) as nvme:
        assert nvme.exist(b"a")
        destroy(keys, agent)
        assert not any(map(nvme.exist, (b"a", b"empty")))
    with running(*options, *encrypting(keys)) as agent, NvmeHost(agent.nvmeof[0]) as nvme:
        assert not any(map(nvme.exist, (b"a", b"empty")))


@pytest.mark.slow
def test_a_full_tier_stays_erased_after_a_kill(tmp_path, keys):
    options, many = disks(tmp_path / "files", capacity="32MiB"), list(range(2000))
    with running(*options, memory="1MiB") as agent:
        store(agent, many, OWN, persistent=False)
        assert len(found(agent, many, OWN)) < len(many)
        destroy(keys, agent)
    with running(*options, memory="1MiB") as agent:
        assert found(agent, many, OWN) == []


@pytest.mark.slow
def test_a_part_of_a_tenant_goes_alone(tmp_path, keys):
    options, sibling = disks(tmp_path / "files"), "team-a/other"
    with running(*options, *encrypting(keys)) as agent:
        for name in OWN, sibling:
            store(agent, KEPT, name)
    with running(*options, *keys.agent_options) as agent:
        for name in OWN, sibling:
            store(agent, LATER, name)
        destroy(keys, agent, OWN)
        assert (found(agent, ALL, OWN), found(agent, ALL, sibling)) == ([], KEPT + LATER)
        store(agent, LATER, OWN)
    with running(*options, *keys.agent_options) as agent:
        destroy(keys, agent, OWN)
        assert (found(agent, ALL, OWN), found(agent, ALL, sibling)) == ([], KEPT + LATER)


@pytest.mark.slow
def test_a_part_of_a_tenant_in_files_of_release_0_4_0_is_named_as_left(tmp_path, keys):
    tenant_files.unpack(tmp_path)
    keys.run("rotate", "--new", "shop/eu")
    with running(*files_at(tmp_path / "files"), *keys.agent_options) as agent:
        assert "another part of 'shop'" in destroy(keys, agent, "shop/eu", exit_code=1)
        assert stats(agent).device_counters["nvme_blocks"] == 20
        destroy(keys, agent, "shop")
        assert stats(agent).device_counters["nvme_blocks"] == 5


@pytest.mark.slow
def test_the_backups_with_plain_data_are_named(tmp_path, keys):
    options = *disks(tmp_path / "files"), target_in(tmp_path / "target")
    options += ("--set=nvme.compression=zstd",)
    with running(*options) as agent:
        fill(agent, OTHER)
        run(agent, "backup create")
        with host(agent, OWN) as dpu:
            say(chat := dpu.conversation("short"), 0, 20)
            run(agent, "clear --yes --tenant=team-a")
            with_tokens = run(agent, "backup create")["backup"]
            chat.drop()
        store(agent, KEPT, OWN)
        with_blocks = run(agent, "backup create")["backup"]
    with running(*options, *encrypting(keys)) as agent:
        for _ in range(2):
            named = re.findall(r"\d{8}-\d{6}-\d{3}", destroy(keys, agent, exit_code=1))
            assert named == [with_tokens, with_blocks]
            fill(agent, OWN)
            encrypted = run(agent, "backup create")["backup"]
        for backup in named:
            AdminClient(agent.control).prune_backups(remove=backup)
        destroy(keys, agent)
        run(agent, f"backup restore {encrypted}")
        assert is_erased(agent)


@pytest.mark.slow
def test_all_nodes_erase_while_hosts_read_and_one_that_is_down_is_named(tmp_path, keys):
    with clusters.cluster_of(0, clusters.shared(copies=2), *keys.agent_options) as cluster:
        agents = [cluster.add(*clusters.files_in(tmp_path / name)) for name in "abc"]
        cluster.settle()
        own, others = clusters.keys_of(0, 24), clusters.keys_of(1, 8)
        with ExitStack() as stack:
            hosts = [stack.enter_context(host(each, OWN)) for each in agents]
            other = stack.enter_context(host(agents[1], OTHER))
            clusters.store(other, others, persistent=True)
            said = say(other.conversation("held"), 0, 40)
            for number, dpu in enumerate(hosts):
                clusters.store(dpu, own[number::3], persistent=number > 0)
                (chat := dpu.conversation(str(number))).hold(600)
                say(chat, number, 40)
            with repeating(*(partial(clusters.retrieved, each, own) for each in hosts)):
                destroy(keys, agents[0])
            for dpu in hosts:
                assert not any(clusters.retrieved(dpu, own))
                assert not any(dpu.conversation(str(each)).read().version for each in range(3))
            assert all(clusters.retrieved(other, others))
            assert heard(other.conversation("held")) == said
        agents[2].kill()
        assert "not erased" in destroy(keys, agents[0], exit_code=1)


@pytest.mark.slow
def test_a_node_destroys_its_own_copy_of_the_keys(tmp_path, keys):
    keys.run("rotate", "--new", OWN)
    (own_file,) = (each for each in keys.directory.glob("*.json") if OWN in each.read_text())
    copy = shutil.copytree(keys.directory, tmp_path / "copy")
    with running(*encrypting(keys), f"--set=offload.key_directory={copy}") as agent:
        store(agent, CACHE, OWN, persistent=False)
        destroy(keys, agent)
        assert not any("wrapped" in path.read_text() for path in copy.rglob(own_file.name))
        assert found(agent, CACHE, OWN) == []


@pytest.mark.slow
def test_only_an_administrator_erases(tmp_path, keys):
    keys.run("rotate", "--new", "ann")
    with SecuredAgent(tmp_path) as agent, agent.connect("ann") as ann:
        ann.store([key := bytes(range(32))], [b"block"])
        words = "destroy", "ann", "--yes", f"--target={agent.control}"
        refused = keys.run(*words, f"--tls-directory={tmp_path}/ann", exit_code=1)
        assert ("not erased" in refused, ann.get(key)) == (True, b"block")
        keys.run(*words, "--tls-directory", str(tmp_path / "root"))
        assert ann.get(key) is None
        agent.await_record(target="erase ann", outcome="ok")


@pytest.mark.slow
def test_nvme_values_are_erased_on_all_nodes_and_can_be_stored_again(tmp_path, keys):
    namespaces = "--set=nvmeof.namespaces={team-a/kv: {hosts: any, persistent: true}}"
    options = clusters.shared(copies=2), "--nvmeof=tcp://127.0.0.1:0", namespaces
    with clusters.cluster_of(0, *options) as cluster, ExitStack() as stack:
        agents = [cluster.add(*clusters.files_in(tmp_path / name)) for name in "ab"]
        cluster.settle()
        hosts = [stack.enter_context(NvmeHost(each.nvmeof[0])) for each in agents]
        for nvme in hosts:
            nvme.store(b"a", b"old")
        destroy(keys, agents[0])
        assert not any(each.exist(b"a") for each in hosts)
        hosts[0].store(b"a", b"new")
        assert hosts[1].retrieve(b"a")[0] == b"new"


@pytest.mark.slow
@pytest.mark.parametrize("has_names", [True, False], ids=["with names", "names lost"])
def test_plain_blocks_of_a_removed_share_go_or_are_named_as_left(tmp_path, keys, has_names):
    options = *disks(tmp_path / "files"), *keys.agent_options
    keys.run("rotate", "--new", "team-a")
    with running(*options, f"--set=tenants.{OWN}={{share: 0.3}}") as agent:
        for name in OWN, OTHER:
            store(agent, KEPT, name)
    if not has_names:
        (tmp_path / "files/disk-0/owners.log").unlink()
    with running(*options) as agent:
        store(agent, KEPT, "newcomer")
    with running(*options) as agent:
        for name in () if has_names else (OWN, OTHER):
            assert "no known name" in destroy(keys, agent, exit_code=1)
            keys.run("rotate", "--new", name)
        destroy(keys, agent)
        assert [found(agent, KEPT, each) for each in (OWN, OTHER, "newcomer")] == [[], KEPT, KEPT]
