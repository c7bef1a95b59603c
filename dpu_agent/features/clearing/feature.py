"""Clearing and erasing as a feature of the agent.

In a cluster, a node that is done would fetch the blocks again from one that is not. So a command
first starts the task ``pause`` on every node, which stops sending the blocks that are to go. That
task ends with the node's removal, or when its caller leaves.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from threading import Event

from dpu_agent.base.tenant_names import names_of
from dpu_agent.core.feature import AgentParts, Feature
from dpu_agent.core.long_tasks import LongTask
from dpu_agent.features.clearing.erasure import erase
from dpu_agent.features.clearing.removal import Removal
from dpu_agent.features.clearing.tenant_blocks import TenantBlocks
from dpu_agent.features.conversations.feature import Conversations
from dpu_agent.segments.requests import Advance
from dpu_agent.tenants.sources import tenant_id
from kvlane.control.conversations import require_name
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import ConfigError

_PAUSE = "pause for "
_CLEAR, _ERASE, _FIND = "clear", "erase", "find tenant"
_CLEAR_PERSISTENT = "clear persistent"
_REMOVALS = _CLEAR, _CLEAR_PERSISTENT, _ERASE
TASKS = _FIND, *_REMOVALS, *(_PAUSE + each for each in _REMOVALS)
_LOOK_EVERY_S = 0.05
_MOST_NAMED = 20


class Clearing(Feature):
    """Runs the tasks on request."""

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        self._keeper = parts.feature(Conversations).keeper
        self._pauses: dict[tuple[str, str], Event] = {}
        """The pause that is in force, by its task and tenant. The event ends it."""

    def start_task(self, tenant: str, name: str) -> LongTask:
        """Begin one of ``TASKS``. Only a clear takes an empty name, for all tenants."""
        task, tasks = name.removeprefix(_PAUSE), self.parts.tasks
        is_clear = task in (_CLEAR, _CLEAR_PERSISTENT)
        if tenant or not is_clear:
            require_name(tenant, "the tenant")
        if task == _FIND:
            return tasks.start(_FIND, _FIND, partial(self._find, tenant), 0)
        if is_clear:
            self._require_told_apart(tenant)
        if name != task:
            return tasks.start(_PAUSE, name, partial(self._pause, task, tenant), 0)
        return tasks.start(_CLEAR, name, partial(self._remove, task, tenant), 0)

    def _require_told_apart(self, tenant: str) -> None:
        if len(names_of(tenant)) > 1 and tenant not in self.parts.config().tenant_table().shares:
            raise ConfigError(
                f"the blocks of {tenant!r} are not told apart, because it has no share; clear "
                f"{names_of(tenant)[-1]!r}"
            )

    def blocks_of(
        self, tenant: str, *more_names: str, inherited_ids: Iterable[int] = ()
    ) -> TenantBlocks:
        """Return the test for a tenant's blocks. This blocks, so a task's thread calls it."""
        names = {*self._known_names(), *more_names} if tenant else set()
        return TenantBlocks(tenant, self.parts.sources, names, inherited_ids)

    def _known_names(self) -> set[str]:
        """Return the tenants and namespaces of settings, sessions, keys and conversations."""
        parts, config = self.parts, self.parts.config()
        names = {*config.tenants, *config.fairness.tenants, *config.offload.pipelines}
        names.update(config.nvmeof.served(), parts.offload.needed_keys.ids)
        names.update(parts.sources.subtenants)
        if (directory := parts.offload.key_directory) is not None:
            names.update(each.tenant for each in directory.tenants())
        names.update(each.name for each, _ in parts.sources.listed() if each is not None)
        statement = "SELECT DISTINCT namespace FROM conversations"
        rows = parts.on_loop(self._keeper.run(self._keeper.ledger.catalogue.run, statement))
        return names.union(namespace for (namespace,) in rows)

    def _find(self, tenant: str, _advance: Advance) -> TaskOutcome:
        """The outcome is flawed for an unknown tenant, and then names the known ones."""
        names = {each for name in self._known_names() for each in names_of(name)}
        ids = {each for _, each in self.parts.sources.listed()}
        if tenant in names or tenant_id(tenant) in ids:
            return TaskOutcome()
        tenants = sorted({names_of(name)[-1] for name in names})
        shown = [*map(repr, tenants[:_MOST_NAMED])]
        if others := len(tenants[_MOST_NAMED:]) + len(ids - {*map(tenant_id, names)}):
            shown.append(f"{others} more")
        return TaskOutcome(is_flawed=True, notes=[", ".join(shown) or "none"])

    def _removal(self, task: str, whose: TenantBlocks) -> Removal:
        return Removal(self.parts, whose, erases=task == _ERASE, takes_persistent=task != _CLEAR)

    def _pause(self, task: str, tenant: str, advance: Advance) -> TaskOutcome:
        """Its progress is complete once no block that is to go can reach another member."""
        parts, has_ended = self.parts, Event()
        removal = self._removal(task, self.blocks_of(tenant))
        try:
            parts.on_loop(parts.agent.replicas.restrict_sends(removal.spares))
            self._pauses[task, tenant] = has_ended
            while not has_ended.is_set():
                advance(1, 1)
                has_ended.wait(_LOOK_EVERY_S)
        finally:
            self._pauses.clear()
            parts.on_loop(parts.agent.replicas.restrict_sends(None))
        return TaskOutcome()

    def _remove(self, task: str, tenant: str, advance: Advance) -> TaskOutcome:
        pause, whose = self._pauses.get((task, tenant)), self.blocks_of(tenant)
        if task == _ERASE:
            outcome = erase(self.parts, whose, advance)
        else:
            outcome = self._removal(task, whose).run(advance)
        if pause is not None:
            pause.set()
        return outcome
