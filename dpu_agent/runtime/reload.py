"""SIGHUP: the agent takes its changed file as a whole, or keeps all its settings."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, fields, is_dataclass, replace
from fnmatch import fnmatchcase
from typing import Any

from dpu_agent.base.tenant_names import names_of
from dpu_agent.config import AgentConfig, TenantConfig
from dpu_agent.core.feature import AgentParts
from dpu_agent.data.fairness.config import TenantQuota
from dpu_agent.runtime.features import FEATURES
from dpu_agent.runtime.signals import AgentSignals
from kvlane.errors import ConfigError

RELOADABLE = (
    "control.drain_ms",
    "data.spin_us",
    "fairness.*",
    "nvme.write_out_ms",
    "sessions.watch_grace_ms",
    "tenants.*.share",
    "tenants.*.customer_share_bytes",
    "tenants.*.customer_stored_bytes",
    *(pattern for feature in FEATURES for pattern in feature.RELOADABLE),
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


def _without_quotas(config: AgentConfig) -> tuple[AgentConfig, Mapping[str, TenantQuota]]:
    """Take the quotas, which reload, out of the entries of ``tenants``; return all quotas too."""
    entries = {n: replace(e, **asdict(TenantQuota())) for n, e in config.tenants.items()}
    entries = {name: entry for name, entry in entries.items() if entry != TenantConfig()}
    return replace(config, tenants=entries), config.tenant_table().quotas


def require_reloadable(old: AgentConfig, new: AgentConfig) -> None:
    """Raise ``ConfigError`` if any change needs a restart."""
    (before, old_quotas), (after, new_quotas) = _without_quotas(old), _without_quotas(new)
    changed = changed_settings(before, after)
    fixed = [name for name in changed if not any(fnmatchcase(name, each) for each in RELOADABLE)]
    # Blocks carry their tenant's place in this list.
    if list(old.tenant_table().shares) != list(new.tenant_table().shares):
        fixed.append("the list of tenants with a share")
    # The start counts the blocks of the tenants that have a limit of stored bytes.
    limited, still = ({n for n in q if q[n].stored_bytes} for q in (old_quotas, new_quotas))
    fixed += [f"tenants.{name}.stored_bytes from or to 0" for name in sorted(limited ^ still)]
    limits = (each.tenant_table().customer_limits for each in (old, new))
    for kind, was, now in zip(("stored", "share"), *limits, strict=True):
        switched = sorted(was.keys() ^ now.keys())
        fixed += [f"tenants.{name}.customer_{kind}_bytes from or to 0" for name in switched]
    # An entry that takes namespaces out of such a limit, or gives them back, needs a restart too.
    for name in sorted(old_quotas.keys() ^ new_quotas.keys()):
        if limited.intersection(names_of(name)[1:]):
            fixed.append(f"tenants.{name}")
    if fixed:
        raise ConfigError(f"a running agent cannot change {', '.join(fixed)}; restart it")


class Reloader:
    """Holds the settings that are in force."""

    def __init__(self, config: AgentConfig, read_again: Callable[[], AgentConfig] | None) -> None:
        self.config, self._read_again = config, read_again

    async def follow(self, signals: AgentSignals, parts: AgentParts) -> None:
        """Reload after each SIGHUP."""
        agent = parts.agent
        loop, asked = asyncio.get_running_loop(), asyncio.Event()
        signals.reload_with(lambda: loop.call_soon_threadsafe(asked.set))
        while self._read_again is not None and await asked.wait():
            asked.clear()
            try:
                new = await _read_in_thread(self._read_again)
                require_reloadable(self.config, new)
                for feature in parts.features:
                    feature.check_reload(new)
            except ConfigError as error:
                agent.conditions.reload_refusal = str(error)
                _log.error("the reload is refused, and no setting has changed: %s", error)
                continue
            changed, self.config = list(changed_settings(self.config, new)), new
            if not new.cluster.listen:  # a member's shares follow the shared settings too
                new.tenant_table().set_shares({}, parts.blocks.stores)
            parts.sources.customers.set_usual_limits(*new.tenant_table().customer_limits)
            await agent.reconfigure(new)
            for feature in parts.features:
                await feature.reconfigure(new)
            agent.conditions.reload_refusal = ""
            _log.info("reloaded; changed: %s", ", ".join(changed) or "nothing")


async def _read_in_thread(read: Callable[[], AgentConfig]) -> AgentConfig:
    try:
        return await asyncio.to_thread(read)
    except (MemoryError, RuntimeError) as error:  # Linux has refused memory or a thread
        raise ConfigError(
            f"the file cannot be read ({error!r}); free memory, and reload again"
        ) from error
