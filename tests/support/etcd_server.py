"""A real etcd on loopback."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc

from tests.support.ports import free_port
from tests.support.requirements import lacking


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
