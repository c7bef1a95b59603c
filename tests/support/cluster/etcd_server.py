"""A real etcd on loopback."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc

from tests.support.ports import held_address
from tests.support.requirements import lacking


@contextmanager
def etcd_process(
    folder: Path, *urls: str, options: tuple[str, ...] = ()
) -> Iterator[subprocess.Popen[bytes]]:
    """A server that listens for clients at ``urls``."""
    if shutil.which("etcd") is None:
        lacking("etcd is not installed; it is in Debian's package etcd-server")
    with held_address() as for_peers:
        clients = ",".join(urls)
        peers = f"http://{for_peers}"
        words = [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
        words += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"]
        words += [f"--initial-cluster=default={peers}", f"--data-dir={folder}", *options]
        with subprocess.Popen(["etcd", *words], stderr=subprocess.DEVNULL) as server:
            try:
                yield server
            finally:
                server.kill()


@contextmanager
def etcd(folder: Path, *addresses: str, options: tuple[str, ...] = ()) -> Iterator[grpc.Channel]:
    """A server that also listens at ``addresses``, and a plain channel to it."""
    eager = [("grpc.enable_http_proxy", 0), ("grpc.initial_reconnect_backoff_ms", 100)]
    with (
        held_address() as own,
        etcd_process(folder, f"http://{own}", *addresses, options=options),
        grpc.insecure_channel(own, eager) as channel,
    ):
        yield channel
