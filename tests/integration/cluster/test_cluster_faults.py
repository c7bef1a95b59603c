"""Held: a failing member or etcd costs hits or changes of settings, and never a call."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import aetcd
import numpy as np
import pytest

from dpu_agent.security.cluster_key_file import add_key
from host_driver import KeyStatus
from tests.support.agent.metrics_page import scrape
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    PATIENT,
    SLOTS,
    cluster_of,
    command,
    host_of,
    keys_of,
    retrieved,
    shared,
    store,
)
from tests.support.cluster.etcd_server import etcd_process
from tests.support.driver.driver_calls import frozen
from tests.support.ports import held_port
from tests.support.waiting import wait_until

BOUNDED = shared(call_timeout_ms=3000), "--set=cluster.network=wan"
"""A call gives a frozen member up long before the gossip declares it dead."""


@pytest.mark.slow
def test_a_frozen_or_restarted_holder_costs_only_its_blocks() -> None:
    keys = keys_of(1, 4)
    with cluster_of(2, *BOUNDED) as cluster, host_of(cluster.agents[0]) as dpu:
        holder = cluster.agents[1]
        with host_of(holder) as other:
            store(other, keys)
        wait_until(lambda: retrieved(dpu, keys[:1]) == [True])
        with frozen(holder.process.pid):
            assert dpu.delete(keys_of(2, 1)).tolist() == [KeyStatus.ABORTED]
        wait_until(lambda: dpu.match(keys) == 4)
        with frozen(holder.process.pid):
            assert retrieved(dpu, keys[:2]) == [True, False]
        wait_until(lambda: retrieved(dpu, keys[:3]) == [True] * 3)

        holder.kill()
        assert retrieved(dpu, keys) == [True, True, True, False]
        again = cluster.add(f"--set=cluster.listen={holder.address}")
        cluster.settle()
        with host_of(again) as other:
            wait_until(lambda: retrieved(other, keys) == [True, True, True, False])


@pytest.mark.hard
@pytest.mark.slow
def test_a_transfer_that_breaks_off_leaves_no_pin_and_no_slot() -> None:
    """The RETRIEVE has two pieces, and waits for the member only once."""
    keys = keys_of(3, SLOTS)
    lossy = "--set=cluster.device_options={faults: drop=0.3, seed: 1}"
    with cluster_of(2, shared(call_timeout_ms=1000), lossy) as cluster:
        with host_of(cluster.agents[0]) as one, host_of(cluster.agents[1]) as dpu:
            store(one, keys)
            cluster.settle()
            assert not all(retrieved(dpu, keys))
            wait_until(lambda: one.stats().store.hits == SLOTS // 2)
            wait_until(lambda: one.stats().store.pinned == dpu.stats().store.writing == 0)
        assert cluster.agents[1].figures()["unanswered_total"] == 1


@pytest.mark.slow
def test_a_session_and_its_agent_end_while_commands_wait_for_a_member() -> None:
    keys, brief = keys_of(5, 4), ("--set=control.drain_ms=100", "--set=cluster.handover_ms=200")
    with cluster_of(2, "--set=cluster.network=wan", *brief) as cluster:
        agent, holder = cluster.agents
        with host_of(holder) as other, host_of(agent) as leaving, host_of(agent) as dpu:
            store(other, keys[1:])
            store(dpu, keys[:1])
            cluster.settle()
            with frozen(holder.process.pid):
                leaving.begin_retrieve(keys[:2], np.zeros((2, BLOCK_BYTES), np.uint8))
                wait_until(lambda: dpu.stats().commands["RETRIEVE"] == 1)
                assert retrieved(dpu, keys[:1]) == [True], "other commands go on"
                leaving.abandon()
                wait_until(lambda: dpu.stats().sessions == 1)
            wait_until(lambda: dpu.stats().store.pinned == 0)
            with frozen(holder.process.pid):
                dpu.begin_retrieve(keys, np.zeros((4, BLOCK_BYTES), np.uint8))
                wait_until(lambda: dpu.stats().commands["RETRIEVE"] == 3)
                agent.process.terminate()
                assert agent.process.wait() == 0


@pytest.mark.slow
def test_an_agent_with_other_keys_stays_outside(tmp_path: Path) -> None:
    add_key(other_keys := tmp_path / "keys")
    with cluster_of(1) as cluster:
        member, stranger = cluster.agents[0], cluster.add(f"--set=cluster.key_file={other_keys}")
        assert "same keys" in command(stranger, "join", member.address, exit_code=2)
        assert member.figures()["alive_members"] == 1
        assert "give all agents the same cluster.key_file" in member.log.read_text()
        shutil.copy(cluster.key_file, other_keys)
        cluster.settle()


def test_an_agent_that_works_alone_says_so() -> None:
    with AgentProcess("--capacity=4MiB") as agent:
        assert "set its cluster.listen" in command(agent, "status", exit_code=2)


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    with held_port() as port, etcd_process(tmp_path, f"http://127.0.0.1:{port}") as server:
        yield server, port


def put(port: int, document: object) -> int:
    async def write() -> int:
        async with aetcd.Client("127.0.0.1", port) as client:
            done = await client.put(b"/kvlane/settings", json.dumps(document).encode())
            return done.header.revision

    return asyncio.run(write())


@pytest.mark.slow
def test_settings_follow_etcd_and_outlast_it(
    etcd: tuple[subprocess.Popen[bytes], int], address: str
) -> None:
    server, port = etcd
    options = ("--set=tenants.a={share: 0.5}", "--metrics=127.0.0.1:0")
    servers = f"--set=cluster.etcd={address},127.0.0.1:{port}"
    with cluster_of(2, servers, *options) as cluster:

        def all_have(**wanted: int) -> None:
            cluster.wait_for(lambda figures: all(wanted.items() <= e.items() for e in figures))

        first, second = cluster.agents
        all_have(etcd_up=1, settings_revision=0, key_epoch=1, directory_replicas=2)
        epoch = add_key(cluster.key_file)
        all_have(keys=2)
        changed = {"key_epoch": epoch, "directory_replicas": 1, "mirror_members": 0}
        revision = put(port, PATIENT | changed | {"quotas": {"a": {"share": 0.25}}})
        all_have(settings_revision=revision, key_epoch=2, directory_replicas=1)
        page = scrape(first.metrics)
        assert page.value("kvlane_tenant_share_blocks", namespace="a", tier="memory") == SLOTS / 4

        put(port, {"replicaz": 3})
        wait_until(lambda: "replicaz is an unknown key" in first.log.read_text())
        with frozen(server.pid), host_of(first) as one, host_of(second) as dpu:
            all_have(etcd_up=0, settings_revision=revision, refused_messages_total=0)
            store(one, keys := keys_of(4, 8))
            cluster.settle()
            assert all(retrieved(dpu, keys))
