"""SIGHUP: the agent takes its changed file as a whole, or keeps all its settings."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

from dpu_agent.agent import Agent
from dpu_agent.config import AgentConfig
from dpu_agent.data.blocks import Blocks
from dpu_agent.runtime.signals import AgentSignals
from dpu_agent.tenant_names import names_of
from dpu_agent.tenants.table import Tenants
from kvlane.errors import ConfigError

if TYPE_CHECKING:
    from dpu_agent.cluster.member import ClusterMember

RELOADABLE = (
    "cluster.handover_ms",
    "cluster.shared.*",
    "control.drain_ms",
    "data.spin_us",
    "fairness.*",
    "nvme.write_out_ms",
    "sessions.watch_grace_ms",
    "tenants.*.share",
)
_log = logging.getLogger(__name__)


def changed_settings(old: Any, new: Any, path: str = "") -> Iterator[str]:
    """Yield the dotted name of each setting that differs."""
    if is_dataclass(old) and is_dataclass(new):
        old, new = ({f.name: getattr(each, f.name) for f in fields(each)} for each in (old, new))
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        for name in {**old, **new}:
            yield from changed_settings(old.get(name), new.get(name), f"{path}.{name}")
    elif old != new:
        yield path[1:]


def require_reloadable(old: AgentConfig, new: AgentConfig) -> None:
    """Raise ``ConfigError`` if any change needs a restart."""
    changed = changed_settings(old, new)
    fixed = [name for name in changed if not any(fnmatchcase(name, each) for each in RELOADABLE)]
    if list(old.tenants) != list(new.tenants):  # blocks carry their tenant's place in this list
        fixed.append("the list of tenants")
    # A limit of stored bytes rewrites the tenant's keys.
    before, after = (
        {n for n, q in c.fairness.tenants.items() if q.stored_bytes} for c in (old, new)
    )
    fixed += [f"fairness.tenants.{name}.stored_bytes" for name in sorted(before ^ after)]
    # An entry that takes namespaces out of such a limit, or gives them back, needs a restart too.
    for name in sorted(old.fairness.tenants.keys() ^ new.fairness.tenants.keys()):
        if before.intersection(names_of(name)[1:]):
            fixed.append(f"fairness.tenants.{name}")
    if fixed:
        raise ConfigError(f"a running agent cannot change {', '.join(fixed)}; restart it")


class Reloader:
    """Holds the settings that are in force."""

    def __init__(self, config: AgentConfig, read_again: Callable[[], AgentConfig] | None) -> None:
        self.config, self._read_again = config, read_again

    async def follow(
        self, signals: AgentSignals, agent: Agent, blocks: Blocks, member: ClusterMember | None
    ) -> None:
        """Reload after each SIGHUP."""
        loop, asked = asyncio.get_running_loop(), asyncio.Event()
        signals.reload_with(lambda: loop.call_soon_threadsafe(asked.set))
        while self._read_again is not None and await asked.wait():
            asked.clear()
            try:
                new = await _read_in_thread(self._read_again)
                require_reloadable(self.config, new)
                _set_shares(new, blocks, member)  # first, because no other step can refuse
            except ConfigError as error:
                agent.conditions.reload_refusal = str(error)
                _log.error("the reload is refused, and no setting has changed: %s", error)
                continue
            changed, self.config = list(changed_settings(self.config, new)), new
            await agent.reconfigure(new)
            agent.conditions.reload_refusal = ""
            _log.info("reloaded; changed: %s", ", ".join(changed) or "nothing")


async def _read_in_thread(read: Callable[[], AgentConfig]) -> AgentConfig:
    try:
        return await asyncio.to_thread(read)
    except (MemoryError, RuntimeError) as error:  # Linux has refused memory or a thread
        raise ConfigError(
            f"the file cannot be read ({error!r}); free memory, and reload again"
        ) from error


def _set_shares(config: AgentConfig, blocks: Blocks, member: ClusterMember | None) -> None:
    if member is not None:
        member.reconfigure(config)
    else:
        stores = [each for each in (blocks.store, blocks.warm, blocks.cold) if each is not None]
        Tenants(config.tenants).set_shares({}, stores)
