"""The nodes from which a clear or an erasure removes data."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from typing import Any

from host_driver.admin import AdminClient, OnProgress
from host_driver.cluster import ClusterClient
from host_driver.control import DEFAULT_TIMEOUT_MS, reach_agent
from kvlane.base.settings.config import parse_endpoint
from kvlane.cluster.v1.gossip_pb2 import MEMBER_STATE_DEAD
from kvlane.control.v1.durability_pb2 import RunTaskRequest, RunTaskResponse, TaskOutcome
from kvlane.errors import (
    AgentUnreachableError,
    CapacityError,
    ConfigError,
    KvlaneError,
    PermissionDeniedError,
)

Pause = Iterator[RunTaskResponse]
Errors = type[KvlaneError] | tuple[()]
ShowProgress = Callable[[str], AbstractContextManager[OnProgress | None]]
_MOST_LISTS = 3


class _Node(AdminClient):
    """Runs the tasks that only these commands put together."""

    def run(self, task: str, show: ShowProgress, **fields: Any) -> TaskOutcome:
        with show(f"{task} {self._reach[0]}") as advance:
            return self._run(task, advance, **fields)

    @contextmanager
    def paused(self, task: str, **fields: Any) -> Iterator[Pause]:
        """Keep the node from sending the blocks that a task removes, until that task has ended."""
        with closing(self._connect()) as control:
            pause = control.run_task(RunTaskRequest(task=f"pause for {task}", **fields))
            if not any(told.progress.done_bytes for told in pause):
                raise AgentUnreachableError("the agent has stopped; start it again")
            yield pause


class Nodes:
    """An agent, or all nodes of its cluster. ``outcome`` adds up what they have done."""

    def __init__(
        self,
        target: str,
        tls_directory: str,
        *,
        all_nodes: bool,
        show: ShowProgress = lambda _name: nullcontext(),
    ) -> None:
        """Raise a ``KvlaneError`` unless ``target`` answers."""
        self._target, self._tls_directory, self._show = target, tls_directory, show
        client, capabilities = reach_agent(target, DEFAULT_TIMEOUT_MS, tls_directory)
        client.close()
        self.is_member = "members" in capabilities.features
        self._is_cluster = all_nodes and self.is_member
        self.addresses, self._away = self._look() if self._is_cluster else ([target], [])
        self.outcome = TaskOutcome()
        self._figures = Counter[str]()

    def _look(self) -> tuple[list[str], list[str]]:
        """Return the control addresses of the running nodes, and the nodes that may return."""
        view = ClusterClient(self._target, tls_directory=self._tls_directory).view()
        others = [each for each in view.members if each.address != view.address]
        running = sorted(each.control for each in others if each.state < MEMBER_STATE_DEAD)
        client, _ = reach_agent(self._target, DEFAULT_TIMEOUT_MS, self._tls_directory)
        with closing(client):
            return [self._target, *running], list(client.stats().away_members)

    def _node(self, address: str) -> _Node:
        tls_names = [parse_endpoint(self._target)[0]]
        return _Node(address, tls_directory=self._tls_directory, tls_names=tls_names)

    def require_known(self, tenant: str, remedy: str = "check the name") -> list[str]:
        """Return the tenant and the customer that a name means, as ``remove`` takes them.

        Raise ``ConfigError`` if no node that answers knows the name.
        """
        # The removal tells of a bad name, or of an earlier release.
        return sorted({*self._find("tenant", tenant, remedy, ConfigError, tenant=tenant)}) or [
            tenant
        ]

    def with_all_ranks(self, namespaces: Iterable[str]) -> list[str]:
        """Add the namespaces of the engines' other ranks. An unknown one raises ``ConfigError``."""
        found, remedy = {*namespaces}, "take a name from `kvlane status`, or clear its tenant"
        for name in sorted(found):
            found.update(self._find("namespace", name, remedy, (), namespaces=[name]))
        return sorted(found)

    def _find(self, kind: str, name: str, remedy: str, ends: Errors, **fields: Any) -> list[str]:
        """Return the notes of the nodes that know a name, or nothing after one of ``ends``."""
        lists, outcomes = [], []
        for address in self.addresses:
            try:
                with _named(address):
                    found = self._node(address).run(f"find {kind}", self._show, **fields)
            except AgentUnreachableError:
                continue
            except ends:
                return []
            if found.is_flawed:
                lists.append(f"{address} knows {found.notes[0]}")
            else:
                outcomes.append(found)
        if lists and not outcomes:
            known = ", and ".join(lists[:_MOST_LISTS])
            raise ConfigError.because(f"{kind} {name!r} is unknown ({known})", remedy=remedy)
        return [note for each in outcomes for note in each.notes]

    def remove(
        self, task: str, tenant: str, *, goes_on: bool, namespaces: Iterable[str] = ()
    ) -> dict[str, TaskOutcome]:
        """Run ``clear`` or ``erase`` on each node, and return the outcomes of those that did it.

        Unless it ``goes_on``, a node that answers and refuses raises before anything has changed.
        """
        passed_over = KvlaneError if goes_on else AgentUnreachableError
        outcomes: dict[str, TaskOutcome] = {}
        # With one generation on all nodes, an engine that moves among them sees one clear.
        fields = {"namespaces": list(namespaces), "generation": time.time_ns() // 1_000_000}
        with ExitStack() as stack:
            pauses: dict[str, Pause | None] = {} if self._is_cluster else {self._target: None}
            for address in self.addresses if self._is_cluster else ():
                with self._noting(address, task, passed_over), _named(address):
                    pausing = self._node(address).paused(task, tenant=tenant, **fields)
                    pauses[address] = stack.enter_context(pausing)
            for address, pause in pauses.items():
                with self._noting(
                    address, task, KvlaneError if self._is_cluster or goes_on else ()
                ):
                    outcomes[address] = self.run(address, task, tenant, **fields)
                    if pause is not None and not any(told.HasField("outcome") for told in pause):
                        raise AgentUnreachableError("its pause has ended early; run this again")
        if self._is_cluster:
            with self._noting(self._target, task, KvlaneError):
                self._note_absent(task)
        return outcomes

    def check_backups(self, address: str, tenant: str) -> None:
        """Have a node name its backups with readable data of a tenant."""
        try:
            self.run(address, "find backups", tenant)
        except KvlaneError as error:
            self.note_flaw(address, f"Its backups are not checked: {error}.")

    def run(self, address: str, task: str, tenant: str, **fields: Any) -> TaskOutcome:
        """Run a task on one node, and add its outcome."""
        outcome = self._node(address).run(task, self._show, tenant=tenant, **fields)
        self._figures.update(dict(outcome.figures))
        self.outcome.figures.update(self._figures)
        self.outcome.notes.extend(self._prefix(address) + each for each in outcome.notes)
        self.outcome.is_flawed |= outcome.is_flawed
        return outcome

    def note_flaw(self, address: str, note: str) -> None:
        """Note that a node may have data left."""
        self.outcome.is_flawed = True
        self.outcome.notes.append(self._prefix(address) + note)

    def _prefix(self, address: str) -> str:
        return f"{address}: " if self._is_cluster else ""

    @contextmanager
    def _noting(self, address: str, task: str, errors: Errors) -> Iterator[None]:
        try:
            yield
        except errors as error:
            self.note_flaw(address, f"Its data is not {_done(task)}: {error}.")

    def _note_absent(self, task: str) -> None:
        """A node that has joined meanwhile may have been handed blocks."""
        for address in self._away:
            self.note_flaw(address, f"It is away, and not {_done(task)}; run this again later.")
        for address in sorted({*self._look()[0]} - {*self.addresses}):
            self.note_flaw(
                address, f"It has just joined, and is not {_done(task)}; run this again."
            )


def _done(task: str) -> str:
    return "erased" if task == "erase" else "cleared"


@contextmanager
def _named(address: str) -> Iterator[None]:
    """Put a node's address before its refusal."""
    try:
        yield
    except (PermissionDeniedError, CapacityError, ConfigError) as error:
        raise type(error)(f"node {address} refuses: {error}") from None
