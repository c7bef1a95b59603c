"""Opens a connection to any target: one agent, or a cluster whose members it follows."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from host_driver import client, sync
from host_driver.config import DriverConfig
from host_driver.connection.arguments import read_arguments
from host_driver.fallback.clients import SyncFallbackDpu, following, opened
from host_driver.fallback.members import is_cluster
from kvlane.namespace import Namespace


async def connect(
    target: str | Sequence[str],
    *,
    namespace: Namespace | None = None,
    salt: bytes = b"",
    config: DriverConfig | None = None,
) -> client.Dpu:
    """Connect to the agent at ``target``: ``host:port``, or ``emulated:`` for a private one.

    ``a:50057,b:50057``, or a list, names several members of a cluster; the first to answer is used.
    ``cluster://a:50057?zone=rack-7`` takes any member of that cluster, and moves between them.
    ``emulated:?capacity=1GiB&store.policy=lru`` gives settings to the private agent, which ends
    with the connection. ``namespace`` describes the blocks' bytes and ``salt`` is the tenant's
    secret; both go into ``root_key``. ``config`` has the driver's settings.

    Raises ``ConfigError``, ``AgentUnreachableError``, ``NamespaceMismatchError``, ``DrainingError``
    or ``CapacityError``.

    RoCEv2 disconnects a peer that does not acknowledge for some seconds (3.6 s or more when
    emulated). If either process pauses for longer, its calls raise ``TransferError``,
    regardless of ``operation_timeout_ms``.
    """
    if is_cluster(target):
        return await opened(partial(following, read_arguments(target, namespace, salt, config)))
    return await client.connect(target, namespace=namespace, salt=salt, config=config)


def connect_sync(
    target: str | Sequence[str],
    *,
    namespace: Namespace | None = None,
    salt: bytes = b"",
    config: DriverConfig | None = None,
) -> sync.SyncDpu:
    """Connect to the agent at ``target``; targets, arguments and errors as for ``connect``."""
    if is_cluster(target):
        return SyncFallbackDpu(following(read_arguments(target, namespace, salt, config)))
    return sync.connect_sync(target, namespace=namespace, salt=salt, config=config)
