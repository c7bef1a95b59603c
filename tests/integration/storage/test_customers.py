"""A customer of a namespace by salt has a share, a quota, a clear and data keys of its own."""

import json

import numpy as np
import pytest

from dpu_agent.tenants.config import TenantConfig
from dpu_agent.tenants.sections import TenantSections
from kvlane.customers import BY_SALT, customer_id, customer_label, customer_name
from kvlane.errors import ConfigError, OverQuotaError, PermissionDeniedError
from tests.support.agent.customers import (
    BUSY,
    NAMESPACE,
    QUIET,
    QUIET_NAME,
    QUIET_SHARE,
    count_found,
    flood,
    keys_of,
    quiet_keys,
    share_blocks,
    store,
)
from tests.support.agent.replays import kvlane
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import disks, run, running, target_in
from tests.support.cluster import clusters
from tests.support.conversations.chats import host, say, stats
from tests.support.offload.pipelines import AES, KeyPlace


def test_a_customer_keeps_its_share_beside_a_busy_one():
    with running(QUIET_SHARE, memory="2MiB") as agent, host(agent, NAMESPACE) as dpu:
        mixed = np.stack([keys_of(QUIET), keys_of("third")], axis=1).reshape(32, -1)
        assert store(dpu, mixed)
        assert share_blocks(agent) == [[16]]
        flood(dpu, 8 << 20)
        assert count_found(dpu, keys_of(QUIET)) == 16
        assert "tenant_unmatched" not in kvlane("status", agent.control, "--json").stdout


@pytest.mark.slow
def test_a_busy_customer_evicts_none_of_thousands_without_an_entry():
    entry = "--set=tenants.shop={share: 0.7, customer_share_bytes: 128KiB}"
    with running(entry, memory="32MiB") as agent, host(agent, NAMESPACE) as dpu:
        early, late = np.split(quiet_keys(2000), 2)
        assert store(dpu, early)
        flood(dpu, 64 << 20)
        assert stats(agent).store.blocks > 3500  # the busy one borrows the free room
        assert store(dpu, late)
        flood(dpu, 64 << 20)
        assert count_found(dpu, early) + count_found(dpu, late) == 2000
        assert share_blocks(agent) == [[2000 + 16]]


@pytest.mark.slow
def test_a_restart_keeps_a_busy_customer_out_of_the_share(tmp_path):
    entry = "--set=tenants.shop={share: 0.5, customer_share_bytes: 128KiB}"
    options, quiet = (entry, *disks(tmp_path / "files")), quiet_keys(200)
    with running(*options) as agent, host(agent, NAMESPACE) as dpu:
        assert store(dpu, np.concatenate([quiet, keys_of(BUSY, 300)]), persistent=True)
    with running(*options) as agent:
        assert share_blocks(agent) == [[0, 200 + 16]]
        assert run(agent, "clear --yes --persistent --tenant=shop")["cleared_blocks"] == 500


def test_each_of_thousands_of_customers_has_its_own_quota():
    limits = "shop={customer_stored_bytes: 16KiB}", f"{QUIET_NAME}={{stored_bytes: 128KiB}}"
    options = (f"--set=tenants.{each}" for each in limits)
    with running(*options, memory="128MiB") as agent, host(agent, NAMESPACE) as dpu:
        many = np.concatenate([keys_of(f"salt-{number}", 2) for number in range(3000)])
        assert store(dpu, many)
        assert store(dpu, keys_of(QUIET))
        for salt in "salt-0", "salt-2999", QUIET:
            assert store(dpu, keys_of(salt, 2))  # these need no room
            with pytest.raises(OverQuotaError):
                store(dpu, keys_of(salt, 1, first=16))
        assert stats(agent).device_counters["quota_refused"] == 3
        assert store(dpu, keys_of(None))
        stored = {each.name: each.stored_bytes for each in stats(agent).tenants}
        assert (stored.keys(), stored[QUIET_NAME]) == ({"shop", QUIET_NAME}, 128 << 10)
        assert run(agent, "clear --yes --tenant=shop/salt-0")["cleared_blocks"] == 2
        assert store(dpu, keys_of("salt-0", 2, first=16))
        assert stats(agent).sessions == 1


@pytest.mark.slow
def test_share_quota_and_clear_outlast_a_restart(tmp_path):
    limit = "--set=tenants.shop={customer_stored_bytes: 128KiB}"
    options = *disks(tmp_path / "files"), QUIET_SHARE, limit
    with running(*options) as agent:
        with host(agent, NAMESPACE) as dpu:
            assert all(store(dpu, keys_of(salt)) for salt in (QUIET, BUSY))
        agent.process.terminate()
        agent.process.wait()
    with running(*options) as agent:
        assert share_blocks(agent) == [[0, 16]]
        assert run(agent, f"clear --yes --tenant=shop/{QUIET}")["cleared_blocks"] == 16
        assert "is unknown" in run(agent, "clear --yes --tenant=shop/nobody", 2)
    with running(*options) as agent, host(agent, NAMESPACE) as dpu:
        with pytest.raises(OverQuotaError):
            store(dpu, keys_of(BUSY, 1, first=16))
        assert [count_found(dpu, keys_of(salt)) for salt in (QUIET, BUSY)] == [0, 16]


@pytest.mark.slow
@pytest.mark.parametrize("name", [QUIET_NAME, f"shop/{QUIET}"], ids=["label", "salt"])
def test_destroyed_keys_take_one_customer_from_tiers_and_backups(tmp_path, name):
    keys, salts = KeyPlace(tmp_path), (QUIET, BUSY, None)
    options = *disks(tmp_path / "files"), target_in(tmp_path / "target"), *keys.agent_options
    options += (f"--set=offload.pipeline={AES}",)
    with running(*options) as agent, host(agent, NAMESPACE) as dpu:
        assert all(store(dpu, keys_of(salt), persistent=True) for salt in salts)
        backup = run(agent, "backup create")["backup"]
    assert len(json.loads(keys.run("list", "--json"))) == len(salts)
    with running(*options) as agent:
        keys.run("destroy", name, "--yes", f"--target={agent.control}")
        run(agent, f"backup restore {backup}")
        with host(agent, NAMESPACE) as dpu:
            assert [count_found(dpu, keys_of(salt)) for salt in salts] == [0, 16, 16]
            assert store(dpu, keys_of(QUIET))
            assert count_found(dpu, keys_of(QUIET)) == 16
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert not any(b"secret" in path.read_bytes() for path in files)


@pytest.mark.slow
def test_an_erasure_takes_only_the_customers_plain_blocks_and_conversations(tmp_path):
    keys = KeyPlace(tmp_path)
    with running(*disks(tmp_path / "files")) as agent, host(agent, NAMESPACE) as dpu:
        names = [f"{customer_label(customer_id('shop', salt))}/chat" for salt in (QUIET, BUSY)]
        for salt, name in zip((QUIET, BUSY), names, strict=True):
            assert store(dpu, keys_of(salt, 2))
            say(dpu.conversation(name), 0, 20)
        for tenant in QUIET_NAME, f"shop/{QUIET}":
            listed = run(agent, f"conversations list --tenant={tenant}")["conversations"]
            assert [each["name"] for each in listed] == names[:1]
        assert not run(agent, f"conversations list --tenant=lab/{names[0][:-5]}")["conversations"]
        keys.run("destroy", QUIET_NAME, "--yes", f"--target={agent.control}")
        assert [count_found(dpu, keys_of(salt, 2)) for salt in (QUIET, BUSY)] == [0, 2]
        assert [dpu.conversation(name).read().version for name in names] == [0, 1]


@pytest.mark.slow
def test_a_policy_keeps_the_customer_and_refuses_that_of_another_tenant(tmp_path):
    with SecuredAgent(tmp_path, f"--set=tenants.ann/{QUIET}={{share: 0.4}}") as agent:
        own, other = (keys_of(salt, tenant="ann") for salt in (QUIET, BUSY))
        with agent.connect("ann", f"ann/model{BY_SALT}") as dpu:
            assert store(dpu, own)
            assert store(dpu, other)
            with pytest.raises(PermissionDeniedError):
                store(dpu, keys_of(QUIET))
            with agent.connect("ann", f"ann/other{BY_SALT}") as neighbour:
                assert count_found(neighbour, own) == 0
            with agent.client("root") as root:
                assert list(root.stats().tenants[0].blocks) == [16]
            run(agent, f"clear --yes --tenant=ann/{QUIET} --tls-directory={tmp_path / 'root'}")
            assert (count_found(dpu, own), count_found(dpu, other)) == (0, 16)


@pytest.mark.slow
def test_replicas_and_fetched_copies_belong_to_their_customer(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=2), QUIET_SHARE) as cluster:
        first, second = (cluster.add(*clusters.files_in(tmp_path / name)) for name in "ab")
        cluster.settle()
        with host(first, NAMESPACE) as here, host(second, NAMESPACE) as there:
            assert store(here, keys_of(QUIET), persistent=True)
            assert share_blocks(second)[0][-1] == 16
            cache = np.concatenate([keys_of(QUIET, first=16), keys_of(BUSY)])
            assert store(here, cache)
            cluster.settle()
            assert count_found(there, cache) == 32
            assert share_blocks(second)[0][0] == 32
            run(first, f"clear --yes --all-nodes --persistent --tenant=shop/{QUIET}")
            for dpu in here, there:
                assert count_found(dpu, keys_of(QUIET, 32)) == 0
                assert count_found(dpu, keys_of(BUSY)) == 16


def test_an_erasure_counts_the_blocks_of_conversations(tmp_path):
    with running() as agent, host(agent, NAMESPACE) as dpu:
        say(dpu.conversation("chat"), 0, 200)
        blocks = stats(agent).store.blocks
        printed = KeyPlace(tmp_path).run("destroy", "shop", "--yes", f"--target={agent.control}")
        assert blocks > 0
        assert f"erased blocks {blocks} " in " ".join(printed.replace(",", " ").split())


def test_a_clear_of_a_namespace_warns_of_nothing_on_a_new_agent():
    with AgentProcess("--capacity=8MiB", "--set=tenants.shop={stored_bytes: 4MiB}") as agent:
        with host(agent, "shop/model") as dpu:
            assert store(dpu, keys_of(None))
        outcome = run(agent, "clear --yes --namespace=shop/model")
        assert (outcome["cleared_blocks"], outcome.get("notes", [])) == (16, [])
        run(agent, "clear --yes --tenant=shop")
        agent.process.kill()
        assert "WARNING dpu_agent.core.long_tasks" not in agent.end()[2]


@pytest.mark.parametrize(
    ("name", "entry", "cause"),
    [
        (QUIET_NAME, {"gb_per_s": 1}, "gb_per_s has no effect"),
        (QUIET_NAME, {"share": 0.1, "pipeline": "int8"}, "pipeline has no effect"),
        (QUIET_NAME[:-1], {"share": 0.1}, "no customer's name"),
        (QUIET_NAME + "0", {"share": 0.1}, "no customer's name"),
    ],
)
def test_a_customers_entry_without_effect_is_refused(name, entry, cause):
    with pytest.raises(ConfigError, match=cause):
        TenantSections({name: TenantConfig(**entry)})


def test_the_command_names_customers_without_their_salts():
    printed = kvlane("customer", "--tenant=shop", typed=f"{QUIET}\r\n{BUSY}").stdout
    assert printed.split() == [QUIET_NAME, customer_name("shop", customer_id("shop", BUSY))]
    assert "empty" in kvlane("customer", typed="\n", exit_code=2).stderr
