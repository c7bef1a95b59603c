"""Clearing and erasing as a feature of the agent.

In a cluster, a node that is done would fetch the blocks again from one that is not. So a command
first starts the task ``pause`` on every node, which stops sending the blocks that are to go. That
task ends with the node's removal, or when its caller leaves.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from threading import Event
from typing import Protocol

from dpu_agent.core.feature import AgentParts, Feature
from dpu_agent.core.long_tasks import LongTask
from dpu_agent.segments.requests import Advance
from dpu_agent.upkeep.clearing.customer_blocks import names_around
from dpu_agent.upkeep.clearing.erasure import erase
from dpu_agent.upkeep.clearing.fence import engines_kept_out
from dpu_agent.upkeep.clearing.finding import blocks_in, find_namespace, find_tenant
from dpu_agent.upkeep.clearing.missed_clears import MissedClears
from dpu_agent.upkeep.clearing.removal import Removal
from dpu_agent.upkeep.clearing.scope import Scope, Taken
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
_TAKE_PERSISTENT = _CLEAR_PERSISTENT, _ERASE
_TASKS = _FIND, _FIND_NAMESPACE, *_REMOVALS, *(_PAUSE + each for each in _REMOVALS)
_LOOK_EVERY_S = 0.05
_HIGHEST_GENERATION = 1 << 62
_LATEST_MS = 1 << 43
"""Its nanoseconds fit a stamp."""

StartTask = Callable[[RunTaskRequest], LongTask]


class OtherNodes(Protocol):
    """The cluster's part in a clear. A task's thread calls."""

    def run_there(self, request: RunTaskRequest, identity: str, advance: Advance) -> TaskOutcome:
        """Run a task at the node that its request names, for an administrator's identity."""


class Absences(Protocol):
    """The nodes that miss a clear: those that are away, and those at some addresses."""

    def require_room(self, taken: Taken, unreached: Collection[str]) -> None:
        """Raise ``CapacityError`` if a clear could displace a miss that a node has yet to run."""

    async def note_misses(self, taken: Taken, unreached: Collection[str]) -> None:
        """Add their misses to the record."""


def requests_to_repeat(taken: Taken, generation: int) -> tuple[RunTaskRequest, RunTaskRequest]:
    """Return the pause and the removal by which a node repeats a clear."""
    task = _CLEAR_NAMESPACES if taken.scope.namespaces else _CLEAR
    request = partial(
        RunTaskRequest,
        tenant=taken.scope.tenant,
        namespaces=taken.scope.namespaces,
        persistent_before_ms=taken.persistent_before_ms,
    )
    return request(task=_PAUSE + task), request(task=task, generation=generation)


class Clearing(Feature):
    """Runs the tasks on request."""

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        self._pauses: dict[tuple[str, Taken], Event] = {}
        """The pause that is in force, by its task and scope. The event ends it."""
        self.starters: dict[str, StartTask] = dict.fromkeys(_TASKS, self._start)
        """The tasks of clears and erasures, by name. Only these pass from node to node."""
        self._others: OtherNodes | None = None
        self._absences: Absences | None = None
        self.missed = MissedClears(parts)
        self._save_record: Callable[[], Iterable[str]] = tuple

    def add_task(self, name: str, start: StartTask) -> None:
        """Take a later feature's part in an erasure."""
        self.starters[name] = start

    def save_record_by(self, save: Callable[[], Iterable[str]]) -> None:
        """Have each removal's thread call a later feature, which returns notes for the outcome."""
        self._save_record = save

    def join(self, others: OtherNodes, absences: Absences) -> None:
        """Pass tasks on to the other nodes of a cluster, and record which of them miss a clear."""
        self._others, self._absences = others, absences

    def start_task(self, request: RunTaskRequest, identity: str) -> LongTask:
        """Begin an administrator's task, here or at the node that it names."""
        if not request.node:
            return self.start_here(request)
        if self._others is None:
            raise ConfigError("this agent is in no cluster; name no node")
        if request.task not in self.starters:
            raise ConfigError(f"the task {request.task!r} is not passed on; call that node")
        name = f"{request.task} at {request.node}"
        work = partial(self._others.run_there, request, identity)
        return self.parts.tasks.start(name, name, work, 0)

    def start_here(self, request: RunTaskRequest) -> LongTask:
        """Begin one of the ``starters`` on this node."""
        if (start := self.starters.get(request.task)) is None:
            raise ConfigError(f"the task {request.task!r} is unknown; upgrade this node")
        return start(request)

    def _start(self, request: RunTaskRequest) -> LongTask:
        """Only a clear takes an empty name, for all tenants."""
        name, tasks = request.task, self.parts.tasks
        task = name.removeprefix(_PAUSE)
        scope = self._scope_of(task, request)
        if task == _FIND:
            return tasks.start(_FIND, _FIND, partial(find_tenant, self.parts, scope.tenant), 0)
        if task == _FIND_NAMESPACE:
            find = partial(find_namespace, self.parts, min(scope.namespaces))
            return tasks.start(_FIND, name, find, 0)
        taken = Taken(scope, task in _TAKE_PERSISTENT)
        if request.HasField("persistent_before_ms"):
            if taken.all_persistent or request.persistent_before_ms > _LATEST_MS:
                raise ConfigError("persistent_before_ms is for a clear of cache; pass a Unix time")
            taken = Taken(scope, persistent_before_ms=request.persistent_before_ms)
        elif self._absences is not None:
            self._absences.require_room(taken, request.unreached_nodes)
        if name != task:
            return tasks.start(_PAUSE, name, partial(self._pause, task, taken), 0)
        if request.generation > _HIGHEST_GENERATION:
            raise ConfigError("the generation is above 2^62; pass the time in milliseconds")
        return tasks.start(_CLEAR, name, partial(self._remove, request, taken), 0)

    def _scope_of(self, task: str, request: RunTaskRequest) -> Scope:
        tenant, namespaces = request.tenant, frozenset(request.namespaces)
        needs_namespaces = task in (_CLEAR_NAMESPACES, _FIND_NAMESPACE)
        if needs_namespaces or (namespaces and task == _CLEAR_PERSISTENT):
            if tenant or not 0 < len(namespaces) <= MAX_CLEARED_NAMES:
                raise ConfigError(f"name 1 to {MAX_CLEARED_NAMES} namespaces, and no tenant")
            for each in namespaces:
                require_name(each, "the namespace")
            return Scope("", namespaces)
        if namespaces:
            raise ConfigError(f"the task {task} takes no namespaces; use {_CLEAR_NAMESPACES!r}")
        if tenant or task not in (_CLEAR, _CLEAR_PERSISTENT):
            require_name(tenant, "the tenant")
        return Scope(tenant)

    def _fenced_by(self, scope: Scope) -> Collection[str]:
        if labelled_customer(scope.tenant):
            return names_around(scope.tenant, self.parts.sources)
        return scope.fenced_names

    def _removal(self, task: str, taken: Taken) -> Removal:
        if taken.persistent_before_ms is not None:
            return self.missed.removal(taken)
        whose, erases = blocks_in(self.parts, taken.scope), task == _ERASE
        return Removal(self.parts, whose, erases=erases, takes_persistent=taken.all_persistent)

    def _pause(self, task: str, taken: Taken, advance: Advance) -> TaskOutcome:
        """Its progress is complete once no block that is to go can reach a member or an engine."""
        parts, scope, has_ended = self.parts, taken.scope, Event()
        removal = self._removal(task, taken)
        with engines_kept_out(parts, self._fenced_by(scope)):
            try:
                parts.on_loop(parts.agent.replicas.restrict_sends(removal.spares))
                self._pauses[task, taken] = has_ended
                while not has_ended.is_set():
                    advance(1, 1)
                    has_ended.wait(_LOOK_EVERY_S)
            finally:
                self._pauses.clear()
                parts.on_loop(parts.agent.replicas.restrict_sends(None))
        return TaskOutcome()

    def _note_misses(self, taken: Taken, request: RunTaskRequest) -> None:
        if self._absences is not None:
            self.parts.on_loop(self._absences.note_misses(taken, request.unreached_nodes))

    def _remove(self, request: RunTaskRequest, taken: Taken, advance: Advance) -> TaskOutcome:
        task, generation = request.task, request.generation or self.parts.environment.wall_ms()
        pause, scope = self._pauses.get((task, taken)), taken.scope
        generations = self.parts.agent.generations
        with engines_kept_out(self.parts, fenced := self._fenced_by(scope)):
            is_durable = generations.advance(fenced, generation)
            self._note_misses(taken, request)  # one may return during the walk
            if task == _ERASE:
                outcome = erase(self.parts, blocks_in(self.parts, scope), advance)
            else:
                outcome = self._removal(task, taken).run(advance)
            self._note_misses(taken, request)
            # A backup that began before this moment may have the blocks.
            generations.add(dict.fromkeys(taken.texts(), self.parts.environment.wall_ms()))
            # An engine would not save a block that its agent still finds at this one.
            self.parts.on_loop(self.parts.agent.replicas.withdraw_losses())
        if pause is not None:
            pause.set()
        outcome.notes.extend(self._save_record())
        if not is_durable:
            outcome.is_flawed = True
            outcome.notes.append(
                "No directory takes generations.json, so an engine that is away until the next "
                "start may store its blocks again; check the disks."
            )
        return outcome
