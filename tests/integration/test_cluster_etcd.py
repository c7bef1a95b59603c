"""Shared settings come from a real etcd: a rebuilt one, and one with TLS and passwords."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc
from aetcd import rpc

from tests.support.clusters import PATIENT, cluster_of, command
from tests.support.driver_calls import wait_until
from tests.support.ports import free_port
from tests.support.requirements import lacking

KEY, PATIENCE = b"/kvlane/settings", {"timeout": 60, "wait_for_ready": True}


@contextmanager
def etcd(folder: Path, *addresses: str, options: tuple[str, ...] = ()) -> Iterator[grpc.Channel]:
    """A server that also listens at ``addresses``, and a plain channel to it."""
    if shutil.which("etcd") is None:
        lacking("etcd is not installed; it is in Debian's package etcd-server")
    own, peers = f"127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
    clients = ",".join([f"http://{own}", *addresses])
    words = [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
    words += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"]
    words += [f"--initial-cluster=default={peers}", f"--data-dir={folder}", *options]
    eager = [("grpc.enable_http_proxy", 0), ("grpc.initial_reconnect_backoff_ms", 100)]
    with (
        subprocess.Popen(["etcd", *words], stderr=subprocess.DEVNULL) as server,
        grpc.insecure_channel(own, eager) as channel,
    ):
        try:
            yield channel
        finally:
            server.kill()


def put(channel: grpc.Channel, replicas: int) -> None:
    document = json.dumps(PATIENT | {"replicas": replicas}).encode()
    rpc.KVStub(channel).Put(rpc.PutRequest(key=KEY, value=document), **PATIENCE)


def test_a_rebuilt_etcd_is_followed_at_the_same_revision(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    with etcd(tmp_path / "new") as channel:
        put(channel, replicas=4)
    with cluster_of(1, f"--set=cluster.etcd={address}") as cluster:

        def settings() -> tuple[int, int]:
            shown = command(cluster.agents[0], "status", "--json")
            return shown["settings_revision"], shown["settings"]["replicas"]

        with etcd(tmp_path / "old", f"http://{address}") as channel:
            put(channel, replicas=3)
            wait_until(lambda: settings() == (2, 3))
        with etcd(tmp_path / "new", f"http://{address}"):
            wait_until(lambda: settings() == (2, 4))
