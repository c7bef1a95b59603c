"""Customers keep their parts of a share in a full SSD tier, a restart, a restore and a cluster."""

from contextlib import contextmanager

import numpy as np
import pytest

from host_driver.cluster import ClusterClient
from kvlane.errors import OverQuotaError
from tests.support.agent.customers import (
    BUSY,
    NAMESPACE,
    QUIET,
    QUIET_NAME,
    count_found,
    flood,
    keys_of,
    quiet_keys,
    share_blocks,
    store,
)
from tests.support.agent.secured_agent import POLICY, SecuredAgent
from tests.support.backup.backups import disks, run, running, target_in
from tests.support.cluster import clusters
from tests.support.conversations.chats import host
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

PART_BLOCKS = 16
PARTS = "--set=tenants.shop={share: 0.4, customer_share_bytes: 128KiB}"
OWN_SHARE = f"--set=tenants.{QUIET_NAME}={{share: 0.2}}"
WITH_ONE_OFFER = range(101, 100 + PART_BLOCKS + 256)
"""The share has 100 quiet blocks, and one offer may exceed the busy customer's part."""
QUIET_KEYS = np.concatenate([quiet_keys(100), keys_of(QUIET, 40)])


def files(folder, mebibytes):
    return *disks(folder, capacity=f"{mebibytes}MiB"), "--nvme-segment=512KiB"


def stop(agent):
    agent.process.terminate()
    assert agent.process.wait() == 0


@contextmanager
def plain_host(_folder, *options):
    with running(*options, memory="1MiB") as agent:
        with host(agent, NAMESPACE) as dpu:
            yield dpu
        stop(agent)


@contextmanager
def secured_agent(folder, *options):
    """TLS, a policy and encryption at rest."""
    options += ("--set=store.block_bytes=16KiB", f"--set=offload.pipeline={AES}")
    with SecuredAgent(folder, *options, *KeyPlace(folder).agent_options) as agent:
        agent.change_policy(POLICY.replace("ann*", "shop*") + f"# {agent.control}\n")
        yield agent
        stop(agent)


@contextmanager
def secured_host(folder, *options):
    with secured_agent(folder, *options) as agent, agent.connect("ann", NAMESPACE) as dpu:
        yield dpu


@pytest.mark.parametrize("connected", [plain_host, secured_host])
def test_a_full_ssd_tier_keeps_quiet_customers_also_after_a_restart(tmp_path, connected):
    options = PARTS, OWN_SHARE, *files(tmp_path / "files", 8)
    for start in 0, 10_000:
        with connected(tmp_path, *options) as dpu:
            assert start or store(dpu, QUIET_KEYS)
            flood(dpu, 16 << 20, start)
            assert count_found(dpu, keys_of(BUSY, 200, start + 100)) < 200
            assert count_found(dpu, QUIET_KEYS) == len(QUIET_KEYS)


def test_a_start_with_less_capacity_keeps_quiet_customers(tmp_path):
    with plain_host(tmp_path, PARTS, OWN_SHARE, *files(tmp_path / "files", 32)) as dpu:
        assert store(dpu, QUIET_KEYS)
        flood(dpu, 20 << 20)
    with plain_host(tmp_path, PARTS, OWN_SHARE, *files(tmp_path / "files", 8)) as dpu:
        assert count_found(dpu, keys_of(BUSY, 2560)) < 1500
        assert count_found(dpu, QUIET_KEYS) == len(QUIET_KEYS)


def test_a_start_counts_the_room_of_short_blocks(tmp_path):
    options, keys = (PARTS, *files(tmp_path / "files", 16)), keys_of(BUSY, 200)  # a page each
    with running(*options) as agent, host(agent, NAMESPACE) as dpu:
        assert dpu.store(keys, keys.copy(), persistent=True).ok.all()
    with running(*options) as agent:
        assert share_blocks(agent) == [[0, 32]]


def test_a_restore_gives_a_busy_customer_only_its_part(tmp_path):
    options = PARTS, target_in(tmp_path / "target")
    with running(*options, *files(tmp_path / "old", 32)) as agent, host(agent, NAMESPACE) as dpu:
        assert store(dpu, np.concatenate([keys_of(BUSY, 300), quiet_keys(100)]), persistent=True)
        backup = run(agent, "backup create")["backup"]
    with running(*options, *files(tmp_path / "new", 32)) as agent:
        run(agent, f"backup restore {backup}")
        assert share_blocks(agent) == [[0, 100 + PART_BLOCKS]]


def test_replicas_repairs_and_drains_give_a_busy_customer_only_its_part(tmp_path):
    entry = "--set=tenants.shop={share: 0.4, customer_share_bytes: 128KiB, "
    entry += "customer_stored_bytes: 8MiB}"
    with clusters.cluster_of(0, clusters.shared(copies=2), entry) as cluster:
        first, second = (cluster.add(*clusters.files_in(tmp_path / name)) for name in "ab")
        cluster.settle()
        quiet, busy = quiet_keys(100), keys_of(BUSY, 320)
        with host(first, NAMESPACE) as dpu:
            assert all(store(dpu, keys, persistent=True) for keys in (quiet, *np.split(busy, 20)))
        assert share_blocks(second)[0][-1] == 100 + PART_BLOCKS
        third = cluster.add(*clusters.files_in(tmp_path / "c"))
        cluster.settle()
        clusters.destroy(first, tmp_path / "a")
        cluster.settle()
        ClusterClient(second.control).forget(first.address)
        clusters.await_repair(cluster)
        assert share_blocks(third)[0][-1] in WITH_ONE_OFFER
        heir = cluster.add(*clusters.files_in(tmp_path / "d"))
        cluster.settle()
        wait_until(lambda: not ClusterClient(second.control).drain().left_blocks)
        clusters.await_repair(cluster)
        assert share_blocks(heir)[0][-1] in WITH_ONE_OFFER
        with host(heir, NAMESPACE) as dpu:
            assert count_found(dpu, np.concatenate([quiet, busy])) == 420
            with pytest.raises(OverQuotaError):
                store(dpu, keys_of(BUSY, 800, 1000))
            run(heir, f"clear --yes --all-nodes --persistent --tenant=shop/{BUSY}")
            assert (count_found(dpu, quiet), count_found(dpu, busy)) == (100, 0)


def test_destroyed_keys_take_a_customer_from_replicas_and_heirs(tmp_path):
    keys, salts = KeyPlace(tmp_path), (QUIET, BUSY)
    options = clusters.shared(copies=2), PARTS, f"--set=offload.pipeline={AES}"
    with clusters.cluster_of(0, *options, *keys.agent_options) as cluster:
        first, *others = (cluster.add(*clusters.files_in(tmp_path / name)) for name in "abc")
        cluster.settle()
        with host(first, NAMESPACE) as dpu:
            assert all(store(dpu, keys_of(salt, 64), persistent=True) for salt in salts)
        wait_until(lambda: not ClusterClient(first.control).drain().left_blocks)
        keys.run("destroy", QUIET_NAME, "--yes", f"--target={others[0].control}")
        for agent in others:
            with host(agent, NAMESPACE) as dpu:
                assert [count_found(dpu, keys_of(salt, 64)) for salt in salts] == [0, 64]


def test_a_quota_and_a_clear_reach_restored_blocks_under_a_policy(tmp_path):
    options = "--set=tenants.shop={customer_stored_bytes: 256KiB}", target_in(tmp_path / "target")
    root = f"--tls-directory={tmp_path / 'root'}"
    with secured_agent(tmp_path, *options, *files(tmp_path / "old", 16)) as agent:
        with agent.connect("ann", NAMESPACE) as dpu:
            assert all(store(dpu, keys_of(salt), persistent=True) for salt in (QUIET, BUSY))
        backup = run(agent, f"backup create {root}")["backup"]
    with secured_agent(tmp_path, *options, *files(tmp_path / "new", 16)) as agent:
        run(agent, f"backup restore {backup} {root}")
        with agent.connect("ann", NAMESPACE) as dpu:
            with pytest.raises(OverQuotaError):
                store(dpu, keys_of(BUSY, 8, 16))
            run(agent, f"clear --yes --persistent --tenant=shop/{BUSY} {root}")
            assert [count_found(dpu, keys_of(salt)) for salt in (QUIET, BUSY)] == [16, 0]
            assert store(dpu, keys_of(BUSY, 8, 16))
