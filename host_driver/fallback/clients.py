"""The clients with a fallback: ``Dpu`` and ``SyncDpu`` over a switch that a supervisor tends."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from host_driver.client import Dpu
from host_driver.command_queue.interrupts import defers_signals
from host_driver.config import DriverConfig
from host_driver.connection.arguments import Attachment, read_arguments
from host_driver.connection.client_base import Client
from host_driver.emulated import is_emulated, parse_emulated
from host_driver.fallback.config import FallbackConfig, FallbackHealth
from host_driver.fallback.memory import LastingMemory
from host_driver.fallback.supervisor import Supervisor
from host_driver.sync import SyncDpu
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace
from kvlane.transport.verbs.transports import SHM, transport_of

_AGENTS_PART = 0.75
"""The part of a call's deadline that the agent gets. The pool answers in the rest."""
_FROZEN_COPY_MS = 2000
"""The pcie link waits so long for the copy of a frozen peer before it closes."""


class FallbackClient(Client):
    """Root key and registered memory outlast all outages. ``close`` loses the pool's changes."""

    def __init__(self, supervisor: Supervisor) -> None:
        super().__init__(supervisor.switch, supervisor.root_key)

    @defers_signals
    def health(self) -> FallbackHealth:
        """Return the connection's state and counters."""
        switch = self._switch
        with switch.lock:
            blocks, agent = len(switch.pool or ()), switch.session.address if switch.session else ""
            return replace(switch.health, uses_agent=bool(agent), agent=agent, pool_blocks=blocks)


class SyncFallbackDpu(FallbackClient, SyncDpu):
    """A blocking connection that goes on without its agent. Any thread may call."""


class FallbackDpu(FallbackClient, Dpu):
    """An asyncio connection that goes on without its agent."""

    async def free(self, memory: Any) -> None:  # type: ignore[override]
        """Deregister memory. Unlike ``Dpu.free``, this is a coroutine."""
        await super().free(memory)


def connect_sync_with_fallback(
    target: str | Sequence[str],
    *,
    namespace: Namespace | None = None,
    salt: bytes = b"",
    config: DriverConfig | None = None,
    fallback: FallbackConfig | None = None,
) -> SyncFallbackDpu:
    """Connect as ``connect_sync`` does, but go on by ``fallback`` while the agent is away."""
    return SyncFallbackDpu(_supervised(read_arguments(target, namespace, salt, config), fallback))


async def connect_with_fallback(
    target: str | Sequence[str],
    *,
    namespace: Namespace | None = None,
    salt: bytes = b"",
    config: DriverConfig | None = None,
    fallback: FallbackConfig | None = None,
) -> FallbackDpu:
    """Connect as ``connect`` does, but go on by ``fallback`` while the agent is away."""
    asked = read_arguments(target, namespace, salt, config)
    return await opened(partial(_supervised, asked, fallback))


def following(asked: Attachment) -> Supervisor:
    """Open a plain connection to ``cluster://``. Its calls fail while no member serves it."""
    on_pcie = transport_of(asked.config.verbs, asked.config.device_options) == SHM
    memory = LastingMemory(asked.config.staging_bytes if on_pcie else None)
    fallback, timeout_ms = (
        FallbackConfig(policy="fail", good_beats=1),
        asked.config.operation_timeout_ms,
    )
    return Supervisor(asked, fallback, memory, timeout_ms, may_pass=lambda _error: False)


async def opened(supervise: Callable[[], Supervisor]) -> FallbackDpu:
    """Start a supervisor without blocking the loop."""
    opening = asyncio.get_running_loop().run_in_executor(None, supervise)
    try:
        return FallbackDpu(await asyncio.shield(opening))
    except asyncio.CancelledError:
        opening.add_done_callback(_close_unwanted)
        raise


def _supervised(asked: Attachment, fallback: object) -> Supervisor:
    """Shorten the timeouts, so that a call that falls back still ends within its deadline."""
    if not isinstance(fallback, FallbackConfig | None):
        raise ConfigError(f"fallback is {fallback!r}; pass host_driver.FallbackConfig(policy=...)")
    config = asked.config
    link = parse_emulated(asked.target).link if is_emulated(asked.target) else ""
    on_pcie = transport_of(config.verbs, {"link": link, **config.device_options}) == SHM
    timeout_ms = int(_AGENTS_PART * config.operation_timeout_ms) - on_pcie * _FROZEN_COPY_MS
    if timeout_ms < 1:
        raise ConfigError(
            "operation_timeout_ms leaves the agent no time; on shm, pass 3000 or more"
        )
    memory = LastingMemory(config.staging_bytes if on_pcie else None)
    return Supervisor(asked, fallback or FallbackConfig(), memory, timeout_ms)


def _close_unwanted(opening: asyncio.Future[Supervisor]) -> None:
    if opening.exception() is None:
        threading.Thread(target=opening.result().close, name="kvlane-abandon").start()
