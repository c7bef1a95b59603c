"""The table of peers, and functions that start the installed ones."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

from kvlane_tools.bench.peers.interface import BenchPeer, PeerUnavailableError, Store
from kvlane_tools.bench.report import MissingPeer, Report
from tests.studies.peers.memcached import MEMCACHED, MemcachedStore
from tests.studies.peers.mooncake import MOONCAKE, MooncakeStore
from tests.studies.peers.nixl import Nixl, NixlPath
from tests.studies.peers.redis import REDIS, VALKEY, RedisStore

LMCACHE = MissingPeer(
    "lmcache server", "there is no client for it here; its wheel needs torch with CUDA"
)
"""Always reported as missing, because readers expect a comparison with it."""


@dataclass(frozen=True, slots=True)
class PeerLoad:
    """The size of a peer's workload."""

    block_bytes: int
    depth: int
    """Blocks per batch."""


STORES: Mapping[str, Callable[[PeerLoad], Store]] = {
    REDIS: lambda _: RedisStore(),
    VALKEY: lambda _: RedisStore(VALKEY, "valkey-server"),
    MEMCACHED: lambda _: MemcachedStore(),
    MOONCAKE: lambda load: MooncakeStore(load.block_bytes, load.depth),
}
"""The function that starts each store."""


def start[T: BenchPeer](
    name: str, opener: Callable[[], T], undo: ExitStack, report: Report
) -> T | None:
    """Start a peer, paused. If it cannot run, list it in ``report`` and return None."""
    try:
        peer = opener()
    except (PeerUnavailableError, OSError, RuntimeError) as error:
        report.miss([MissingPeer(name, str(error))])
        return None
    undo.callback(peer.close)
    peer.pause()
    return peer


def start_stores(
    load: PeerLoad, undo: ExitStack, report: Report, names: tuple[str, ...] = tuple(STORES)
) -> list[Store]:
    """Start the stores that can run on this machine."""
    if names == tuple(STORES):
        report.miss([LMCACHE])
    found = (start(name, partial(STORES[name], load), undo, report) for name in names)
    return [store for store in found if store is not None]


def start_nixl(
    path: NixlPath, load: PeerLoad, blocks: int, undo: ExitStack, report: Report
) -> Nixl | None:
    """Start both ends of NIXL if it can run on this machine."""
    return start(path.value, lambda: Nixl(path, load.block_bytes, load.depth, blocks), undo, report)
