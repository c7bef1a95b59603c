"""Members move their blocks over the first common transport that works."""

from __future__ import annotations

import itertools
import os
import resource
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus, SyncDpu
from host_driver.cluster import ClusterClient
from host_driver.control import ControlClient
from kvlane.base.settings.config import parse_endpoint
from kvlane.control.tls import make_certificates
from kvlane.transport.tcp import greeting
from kvlane.transport.verbs.transports import TRANSPORTS
from kvlane_tools.cluster.local import LocalAgent, LocalCluster
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    add_with_rdma,
    cluster_of,
    destroy,
    files_in,
    keys_of,
    retrieved,
    shared,
    store,
    wait_for_cause,
)
from tests.support.driver.driver_calls import frozen
from tests.support.networks.network_namespaces import cable
from tests.support.rdma.hardware_backend import under_run
from tests.support.repository import ROOT
from tests.support.requirements import lacking
from tests.support.waiting import PATIENCE_S, is_readable, wait_until

pytestmark = pytest.mark.slow

NOBODY_DIES = "--set=cluster.network=wan"
_SEEDS = itertools.count(100)


def serving(names: str) -> str:
    return f"--set=device.transports=[{names}]"


def host_at(agent: LocalAgent, tls_directory: Path | str = "") -> SyncDpu:
    config = DriverConfig(verify_checksums=True, tls_directory=tls_directory)
    return host_driver.connect_sync(agent.control, config=config)


def sessions_of(agent: LocalAgent) -> dict[str, float]:
    figures = agent.figures()
    return {name: count for name in TRANSPORTS if (count := figures[f"{name}_peer_sessions"])}


def new_blocks(cluster: LocalCluster, holder: LocalAgent) -> np.ndarray:
    with host_at(holder) as source:
        store(source, keys := keys_of(next(_SEEDS), 4))
    cluster.settle()
    return keys


def fetches(cluster: LocalCluster, agent: LocalAgent, holder: LocalAgent) -> bool:
    with host_at(agent) as dpu:
        return all(retrieved(dpu, new_blocks(cluster, holder)))


def test_each_holder_gets_its_first_common_transport() -> None:
    with cluster_of(1, serving("shm, tcp, udp")) as cluster:
        agent = cluster.agents[0]
        holders = [cluster.add(serving(names)) for names in ("tcp, shm", "udp, tcp", "udp")]
        cluster.settle()
        for holder in holders * 2:
            assert fetches(cluster, agent, holder)
        assert sessions_of(agent) == {"shm": 1, "tcp": 1, "udp": 1}
        assert agent.figures()["fetched_blocks_total"] == 24
        reason = "come over tcp (shm: the holder serves only udp and tcp)"
        assert f"{holders[1].address} {reason}" in agent.log.read_text()
        wait_for_cause(holders[2], "cluster_port_blocked", "udp: the holder serves only tcp and")


def test_one_retrieve_wants_blocks_over_several_transports() -> None:
    with cluster_of(1, serving("shm, tcp, udp")) as cluster:
        agent = cluster.agents[0]
        holders = [cluster.add(serving(name)) for name in ("shm", "tcp", "udp")]
        assert all(fetches(cluster, agent, holder) for holder in holders)
        keys = np.concatenate([new_blocks(cluster, holder) for holder in holders])
        before = agent.figures()
        with host_at(agent) as dpu:
            assert all(retrieved(dpu, keys))
        after = agent.figures()
        assert after["wants_total"] == before["wants_total"] + 3
        assert after["searches_total"] == before["searches_total"]


@pytest.mark.parametrize(
    ("option", "transport"),
    [
        ("--workers=1", "udp"),
        ("--link=pcie", "tcp"),
        ("--set=cluster.device_options={link: pcie}", "shm"),
        ("--set=cluster.listen='[::1]:0'", "tcp"),
    ],
)
def test_emulated_members_keep_their_link_if_it_has_an_address(option: str, transport: str) -> None:
    with cluster_of(2, option) as cluster:
        assert fetches(cluster, *cluster.agents)
        assert sessions_of(cluster.agents[0]) == {transport: 1}


@pytest.mark.hard
def test_members_with_tls_share_no_memory_and_always_encrypt_tcp(tmp_path: Path) -> None:
    make_certificates(tmp_path, ["127.0.0.1"], [])
    tls = tmp_path / "agent"
    options = f"--set=security.tls_directory={tls}", f"--set=device.shared_directory={tmp_path}"
    with cluster_of(0, serving("shm, tcp"), *options) as cluster:
        agent = cluster.add()
        holder = cluster.add()
        plain = cluster.add("--set=security.data_path=plain")
        with host_at(agent, tls) as dpu, host_at(holder, tls) as source:
            store(source, keys := keys_of(1, 64))
            wait_until(lambda: all(retrieved(dpu, keys)))
            figures = ClusterClient(agent.control, tls_directory=tls).view().figures
            assert (figures["shm_peer_sessions"], figures["tcp_peer_sessions"]) == (0, 1)
            with host_at(plain, tls) as other:
                # The other members take no plain connection, so these blocks are encrypted.
                wait_until(lambda: all(retrieved(other, keys)))
                store(other, keys := keys_of(2, 4))
            wait_until(lambda: all(retrieved(dpu, keys)))


@pytest.mark.parametrize("names", ["shm, tcp", "tcp, udp"])
def test_a_frozen_or_killed_holder_costs_only_its_blocks(names: str) -> None:
    with cluster_of(2, serving(names), shared(call_timeout_ms=3000), NOBODY_DIES) as cluster:
        agent, holder = cluster.agents
        keys = new_blocks(cluster, holder)
        with host_at(agent) as dpu:
            wait_until(lambda: retrieved(dpu, keys[:1]) == [True])
            with frozen(holder.process.pid):
                assert retrieved(dpu, keys[:2]) == [True, False]
            wait_until(lambda: all(retrieved(dpu, keys[:3])))
            assert sessions_of(agent) == {names[:3]: 1}
            holder.kill()
            assert retrieved(dpu, keys) == [True, True, True, False]
            wait_until(lambda: not sessions_of(agent) and dpu.stats().store.writing == 0)


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_frozen_fetcher_gets_no_deleted_block_and_no_reused_slot(transport: str) -> None:
    """The session's transport is the holder's second, so a deletion must look at all of them."""
    with cluster_of(0, shared(call_timeout_ms=4000), NOBODY_DIES) as cluster:
        agent = cluster.add(serving(transport))
        holder = cluster.add(serving(f"udp, {transport}"))
        wait_until(lambda: fetches(cluster, agent, holder))
        keys = new_blocks(cluster, holder)
        with host_at(agent) as dpu, host_at(holder) as source:
            with ExitStack() as thaw:
                with frozen(holder.process.pid):
                    before = agent.figures()["wants_total"]
                    dpu.begin_retrieve(keys, np.zeros((4, BLOCK_BYTES), np.uint8))
                    wait_until(lambda: agent.figures()["wants_total"] > before)
                    thaw.enter_context(frozen(agent.process.pid))
                wait_until(lambda: source.stats().store.pinned == 4)
                source.delete(keys)
                wait_until(lambda: source.stats().store.pinned == 0)
                for seed in range(8):
                    store(source, keys_of(seed, 64))
            assert not any(retrieved(dpu, keys))
            wait_until(lambda: fetches(cluster, agent, holder))
            assert not any(retrieved(dpu, keys))


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_persistent_copies_outlast_their_writer(tmp_path: Path, transport: str) -> None:
    with cluster_of(0, serving(f"{transport}, udp"), shared(copies=2)) as cluster:
        writer, keeper = (cluster.add(*files_in(tmp_path / name)) for name in ("a", "b"))
        cluster.settle()
        with host_at(writer) as dpu:
            store(dpu, keys := keys_of(1, 64), persistent=True)
            assert dpu.delete(keys[:1]).tolist() == [KeyStatus.OK]
        assert sessions_of(keeper) == {transport: 1}
        destroy(writer, tmp_path / "a")
        with host_at(keeper) as dpu:
            assert retrieved(dpu, keys) == [False] + [True] * 63


def has_ended(stream: socket.socket) -> bool:
    with suppress(ConnectionResetError):
        return stream.recv(1) == b""
    return True


def test_connections_without_a_session_end_by_count_and_by_time() -> None:
    with cluster_of(2, serving("tcp")) as cluster, ExitStack() as undo:
        agent, holder = cluster.agents
        resource.prlimit(holder.process.pid, resource.RLIMIT_NOFILE, (1200, 1200))  # allows 100

        def connect(first: bytes) -> socket.socket:
            stream = socket.create_connection(parse_endpoint(holder.address), PATIENCE_S)
            undo.enter_context(stream).sendall(first)
            return stream

        stranger = connect(greeting.MAGIC[:2])
        stranger.sendall(greeting.greeting_of(bytes(16), bytes(16))[2:])
        assert stranger.recv(1) == greeting.UNKNOWN
        assert has_ended(stranger)
        silent = [connect(greeting.MAGIC[: n % 9]) for n in range(101)]
        assert has_ended(silent[0])
        assert not is_readable(silent[20], 0)
        assert fetches(cluster, agent, holder)
        assert all(map(has_ended, silent))


def test_a_step_down_from_rdma_is_a_condition(tmp_path: Path) -> None:
    with under_run("ibverbs", tmp_path) as environment, cluster_of(1, serving("tcp")) as cluster:
        holder = cluster.agents[0]
        agent, peer = (add_with_rdma(cluster, environment) for _ in range(2))
        wait_until(lambda: fetches(cluster, agent, peer))
        assert fetches(cluster, agent, holder)
        assert sessions_of(agent) == {"rdma": 1, "tcp": 1}
        cause = f"node {holder.address} come over tcp (the holder serves only tcp)"
        with closing(ControlClient(agent.control)) as client:
            wait_until(lambda: cause in client.stats().conditions.get("rdma_not_used", ""))
            holder.kill()
            wait_until(lambda: cause not in client.stats().conditions.get("rdma_not_used", ""))


@pytest.mark.parametrize("fault", ["port_down", "device_remove"])
@pytest.mark.rdma_devices(devices=4, capture_packets=0, like="connectx")
def test_members_go_on_by_rdma_through_their_other_port(rdma_devices, fault: str) -> None:
    with cluster_of(1, serving("tcp")) as cluster:
        agent, holder = (
            add_with_rdma(cluster, dict(os.environ), f"--set=device.options.device={names}")
            for names in ("mlx5_0,mlx5_1", "mlx5_2,mlx5_3")
        )

        def fetches_through(*indices: int) -> bool:
            config = DriverConfig(verify_checksums=True, transports="tcp")
            with host_driver.connect_sync(holder.control, config=config) as source:
                store(source, keys := keys_of(next(_SEEDS), 4))
            before = [rdma_devices[each].counters()["rx_frames"] for each in indices]
            with host_driver.connect_sync(agent.control, config=config) as dpu:
                wait_until(lambda: all(retrieved(dpu, keys)), 120)
            after = [rdma_devices[each].counters()["rx_frames"] for each in indices]
            return sessions_of(agent) == {"rdma": 1} and all(map(int.__lt__, before, after))

        wait_until(partial(fetches_through, 0, 2), pause_s=0.5)
        for lost, used in (0, (1, 2)), (2, (1, 3)):
            rdma_devices[lost].set_faults(fault)
            wait_until(partial(fetches_through, *used), 120, pause_s=0.5)


DROP_FULL_PACKETS = """
add table ip hole
add chain ip hole input { type filter hook input priority 0; }
add rule ip hole input udp sport 4891-4892 udp length > 1000 drop
"""


def lose_and_regain_udp() -> None:
    """This runs in a network namespace of its own."""
    with cluster_of(1, shared(call_timeout_ms=4000)) as cluster:
        agent = cluster.agents[0]
        subprocess.run(["nft", DROP_FULL_PACKETS], check=True)
        holder = cluster.add("--set=cluster.device_options.listen=127.0.0.1:4891")
        assert fetches(cluster, agent, holder), "not even the first fetch is lost"
        assert sessions_of(agent) == {"tcp": 1}
        wait_until(lambda: "come over tcp (udp: " in agent.log.read_text())

        subprocess.run(["nft", "delete table ip hole"], check=True)
        wait_until(lambda: "come over udp" in agent.log.read_text())
        assert fetches(cluster, agent, holder)
        assert sessions_of(agent) == {"udp": 1}
        assert agent.figures()["unanswered_total"] == 0

        subprocess.run(["nft", DROP_FULL_PACKETS], check=True)
        wait_until(lambda: fetches(cluster, agent, holder))
        assert sessions_of(agent) == {"tcp": 1}
        assert agent.figures()["unanswered_total"] <= 1


def test_tcp_stands_in_while_full_udp_packets_are_lost() -> None:
    if shutil.which("nft") is None:
        lacking("nft is not installed; it is of Debian's package nftables")
    program = (
        f"from tests.integration.cluster.{Path(__file__).stem} import *; lose_and_regain_udp()"
    )
    with cable() as (host, _):
        inside = ["ip", "netns", "exec", host.name]
        subprocess.run([*inside, sys.executable, "-c", program], cwd=ROOT, check=True)
