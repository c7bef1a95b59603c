"""Clearing and erasing as a feature of the agent.

In a cluster, a node that is done would fetch the blocks again from one that is not. So a command
first starts the task ``pause`` on every node, which stops sending the blocks that are to go. That
task ends with the node's removal, or when its caller leaves.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import partial
from threading import Event

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import pieces
from dpu_agent.core.feature import AgentParts, Feature
from dpu_agent.core.long_tasks import LongTask
from dpu_agent.features.clearing.customer_blocks import CustomerBlocks, find_customer, names_around
from dpu_agent.features.clearing.erasure import erase
from dpu_agent.features.clearing.fence import engines_kept_out
from dpu_agent.features.clearing.removal import Removal
from dpu_agent.features.clearing.scope import NamespaceBlocks, Scope, with_all_ranks
from dpu_agent.features.clearing.tenant_blocks import TenantBlocks
from dpu_agent.features.conversations.feature import Conversations
from dpu_agent.segments.requests import Advance
from dpu_agent.tenants.sources import tenant_id
from kvlane.control.conversations import require_name
from kvlane.control.v1.durability_pb2 import RunTaskRequest, TaskOutcome
from kvlane.customers import labelled_customer
from kvlane.errors import ConfigError
from kvlane.limits import MAX_CLEARED_NAMES

_PAUSE = "pause for "
_CLEAR, _ERASE, _FIND = "clear", "erase", "find tenant"
_CLEAR_PERSISTENT = "clear persistent"
_CLEAR_NAMESPACES, _FIND_NAMESPACE = "clear namespaces", "find namespace"
_REMOVALS = _CLEAR, _CLEAR_PERSISTENT, _CLEAR_NAMESPACES, _ERASE
TASKS = _FIND, _FIND_NAMESPACE, *_REMOVALS, *(_PAUSE + each for each in _REMOVALS)
_LOOK_EVERY_S = 0.05
_MOST_NAMED = 20
_HIGHEST_GENERATION = 1 << 62


class Clearing(Feature):
    """Runs the tasks on request."""

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        self._keeper = parts.feature(Conversations).keeper
        self._pauses: dict[tuple[str, Scope], Event] = {}
        """The pause that is in force, by its task and scope. The event ends it."""

    def start_task(self, request: RunTaskRequest) -> LongTask:
        """Begin one of ``TASKS``. Only a clear takes an empty name, for all tenants."""
        name, tasks = request.task, self.parts.tasks
        task = name.removeprefix(_PAUSE)
        scope = self._scope_of(task, request)
        if task == _FIND:
            return tasks.start(_FIND, _FIND, partial(self._find, scope.tenant), 0)
        if task == _FIND_NAMESPACE:
            return tasks.start(_FIND, name, partial(self._find_namespace, min(scope.namespaces)), 0)
        if name != task:
            return tasks.start(_PAUSE, name, partial(self._pause, task, scope), 0)
        if request.generation > _HIGHEST_GENERATION:
            raise ConfigError("the generation is above 2^62; pass the time in milliseconds")
        least = request.generation or self.parts.environment.wall_ms()
        return tasks.start(_CLEAR, name, partial(self._remove, task, scope, least), 0)

    def _scope_of(self, task: str, request: RunTaskRequest) -> Scope:
        tenant, namespaces = request.tenant, frozenset(request.namespaces)
        if task in (_CLEAR_NAMESPACES, _FIND_NAMESPACE):
            if tenant or not 0 < len(namespaces) <= MAX_CLEARED_NAMES:
                raise ConfigError(f"name 1 to {MAX_CLEARED_NAMES} namespaces, and no tenant")
            for each in namespaces:
                require_name(each, "the namespace")
            return Scope("", namespaces)
        if namespaces:
            raise ConfigError(f"the task {task} takes no namespaces; use {_CLEAR_NAMESPACES!r}")
        is_clear = task in (_CLEAR, _CLEAR_PERSISTENT)
        if tenant or not is_clear:
            require_name(tenant, "the tenant")
        if is_clear and not labelled_customer(tenant):
            self._require_told_apart(tenant)
        return Scope(tenant)

    def _require_told_apart(self, tenant: str) -> None:
        if len(names_of(tenant)) > 1 and tenant not in self.parts.config().tenant_table().shares:
            raise ConfigError(
                f"the blocks of {tenant!r} are not told apart, because it has no share; clear "
                f"{names_of(tenant)[-1]!r}, or a namespace with --namespace"
            )

    def blocks_of(
        self, tenant: str, *more_names: str, inherited_ids: Iterable[int] = ()
    ) -> TenantBlocks:
        """Return the test for a tenant's blocks. This blocks, so a task's thread calls it."""
        if labelled_customer(tenant):
            return CustomerBlocks(tenant, self.parts.sources)
        names = {*self._known_names(), *more_names} if tenant else set()
        return TenantBlocks(tenant, self.parts.sources, names, inherited_ids)

    def _known_names(self) -> set[str]:
        """Return the tenants and namespaces of settings, sessions, keys and conversations."""
        parts, config = self.parts, self.parts.config()
        names = set(config.tenants)
        names.update(config.nvmeof.served(), parts.offload.needed_keys.ids)
        names.update(parts.sources.subtenants)
        if (directory := parts.offload.key_directory) is not None:
            names.update(each.tenant for each in directory.tenants())
        names.update(each.name for each, _ in parts.sources.listed() if each is not None)
        statement = "SELECT DISTINCT namespace FROM conversations"
        rows = parts.on_loop(self._keeper.run(self._keeper.ledger.catalogue.run, statement))
        return names.union(namespace for (namespace,) in rows)

    def _find(self, tenant: str, advance: Advance) -> TaskOutcome:
        """The notes have the tenant and the customer that a name means.

        The outcome is flawed for an unknown name, and then names the known tenants.
        """
        if labelled_customer(tenant):
            return TaskOutcome(notes=[tenant])
        meant = [*filter(None, [find_customer(self.parts, tenant, advance)])]
        names = {each for name in self._known_names() for each in names_of(name)}
        ids = {each for _, each in self.parts.sources.listed()}
        if tenant in names or tenant_id(tenant) in ids:
            # An entry with a slash may only stand for the customer.
            is_tenant = "/" not in tenant or self._has_blocks(tenant, advance)
            return TaskOutcome(notes=meant + [tenant] * is_tenant)
        if meant:
            return TaskOutcome(notes=meant)
        tenants = sorted({names_of(name)[-1] for name in names})
        return _unknown(tenants, len(ids - {*map(tenant_id, names)}))

    def _find_namespace(self, name: str, _advance: Advance) -> TaskOutcome:
        """The notes name the namespaces of all ranks, or in a flawed outcome the known ones."""
        known = [each for each, _ in self.parts.sources.listed() if each is not None]
        if names := with_all_ranks(name, known):
            return TaskOutcome(notes=sorted(names))
        return _unknown(sorted({each.name for each in known}))

    def _blocks_in(self, scope: Scope) -> TenantBlocks:
        if scope.namespaces:
            return NamespaceBlocks(scope.namespaces, self.parts.sources)
        return self.blocks_of(scope.tenant)

    def _has_blocks(self, tenant: str, advance: Advance) -> bool:
        whose = self.blocks_of(tenant)
        for piece in pieces(self.parts.blocks.stores, once=False):
            advance(0, 0)
            if whose.are_own(piece).any():
                return True
        return False

    def _fenced_by(self, scope: Scope) -> Collection[str]:
        if labelled_customer(scope.tenant):
            return names_around(scope.tenant, self.parts.sources)
        return scope.fenced_names

    def _removal(self, task: str, whose: TenantBlocks) -> Removal:
        takes_persistent = task in (_CLEAR_PERSISTENT, _ERASE)
        return Removal(self.parts, whose, erases=task == _ERASE, takes_persistent=takes_persistent)

    def _pause(self, task: str, scope: Scope, advance: Advance) -> TaskOutcome:
        """Its progress is complete once no block that is to go can reach a member or an engine."""
        parts, has_ended = self.parts, Event()
        removal = self._removal(task, self._blocks_in(scope))
        with engines_kept_out(parts, self._fenced_by(scope)):
            try:
                parts.on_loop(parts.agent.replicas.restrict_sends(removal.spares))
                self._pauses[task, scope] = has_ended
                while not has_ended.is_set():
                    advance(1, 1)
                    has_ended.wait(_LOOK_EVERY_S)
            finally:
                self._pauses.clear()
                parts.on_loop(parts.agent.replicas.restrict_sends(None))
        return TaskOutcome()

    def _remove(self, task: str, scope: Scope, generation: int, advance: Advance) -> TaskOutcome:
        pause, whose = self._pauses.get((task, scope)), self._blocks_in(scope)
        with engines_kept_out(self.parts, fenced := self._fenced_by(scope)):
            is_durable = self.parts.agent.generations.advance(fenced, generation)
            if task == _ERASE:
                outcome = erase(self.parts, whose, advance)
            else:
                outcome = self._removal(task, whose).run(advance)
            # An engine would not save a block that its agent still finds at this one.
            self.parts.on_loop(self.parts.agent.replicas.withdraw_losses())
        if pause is not None:
            pause.set()
        if isinstance(whose, NamespaceBlocks) and whose.takes_others:
            outcome.notes.append(
                "Blocks from before the agent's start, or from other nodes, name only their "
                "tenant, so those of its other namespaces are cleared too."
            )
        if not is_durable:
            outcome.is_flawed = True
            outcome.notes.append(
                "No directory takes generations.json, so an engine that is away until the next "
                "start may store its blocks again; check the disks."
            )
        return outcome


def _unknown(known: list[str], nameless: int = 0) -> TaskOutcome:
    """Return the outcome of a search that has failed, which lists the ``known`` names."""
    shown = [*map(repr, known[:_MOST_NAMED])]
    if others := len(known[_MOST_NAMED:]) + nameless:
        shown.append(f"{others} more")
    return TaskOutcome(is_flawed=True, notes=[", ".join(shown) or "none"])
