"""The nodes from which a clear or an erasure removes data.

The command calls only its target, which passes each task on to the node that it names.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any

from host_driver.control import DEFAULT_TIMEOUT_MS, ControlClient, reach_agent
from host_driver.tasks import OnProgress, outcome_of, request_for
from kvlane.base.settings.config import parse_endpoint
from kvlane.cluster.v1.cluster_pb2 import GetClusterRequest
from kvlane.cluster.v1.gossip_pb2 import MEMBER_STATE_DEAD, Member
from kvlane.control.v1.durability_pb2 import RunTaskResponse, TaskOutcome
from kvlane.errors import (
    AgentUnreachableError,
    CapacityError,
    ConfigError,
    KvlaneError,
    PermissionDeniedError,
)

Stream = Iterator[RunTaskResponse]
Errors = type[KvlaneError] | tuple[()]
ShowProgress = Callable[[str], AbstractContextManager[OnProgress | None]]
DOUBTFUL_CACHE, DOUBTFUL_PERSISTENT = "doubtful_blocks", "doubtful_persistent_blocks"
"""The figures of a search for a name: the blocks whose files do not tell whether it owns them."""
_MOST_LISTS = 3


class Nodes:
    """An agent, or all nodes of its cluster. ``outcome`` adds up what they have done."""

    def __init__(
        self,
        target: str,
        tls_directory: str | Path,
        *,
        show: ShowProgress = lambda _name: nullcontext(),
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
        tls_names: Sequence[str] = (),
    ) -> None:
        """Raise a ``KvlaneError`` unless ``target`` answers."""
        self._target, self._tls_directory, self._show = target, tls_directory, show
        self._timeout_ms, self._tls_names = timeout_ms, [*tls_names, parse_endpoint(target)[0]]
        self._members: dict[str, Member] = {}
        """The running nodes, by their names in ``addresses``."""
        self._away: list[str] = []
        client, capabilities = reach_agent(target, timeout_ms, tls_directory, tls_names)
        with closing(client):
            self._is_cluster = "members" in capabilities.features
            if self._is_cluster:
                self._members, self._away = self._running(client), [*client.stats().away_members]
        self.addresses = [*self._members] or [target]
        self.outcome = TaskOutcome()
        self._figures = Counter[str]()
        self.doubtful_blocks = 0
        self._engines: set[str] = set()
        self._inexact: set[str] = set()
        """The nodes of 0.4.0, which would clear a namespace with the others of its tenant."""

    def _running(self, client: ControlClient) -> dict[str, Member]:
        """Name each node by its control address, unless others listen at the same."""
        view = client.cluster("GetCluster", GetClusterRequest())
        running = {each.address: each for each in view.members if each.state < MEMBER_STATE_DEAD}
        named = {self._target: running.pop(view.address)}
        uses = Counter([self._target, *(each.control for each in running.values())])
        for address, each in sorted(running.items()):
            named[each.control if each.control and uses[each.control] == 1 else address] = each
        return named

    def _connect(self, address: str) -> ControlClient:
        return reach_agent(address, self._timeout_ms, self._tls_directory, self._tls_names)[0]

    @contextmanager
    def _begun(self, address: str, task: str, **fields: Any) -> Iterator[Stream]:
        """Begin a task at a node. Nodes of 0.4.0 neither pass tasks on nor take passed ones."""
        called, is_direct = self._target, False
        if address != self._target:
            node = self._members[address]
            is_direct = not (node.clears_digest and self._members[called].clears_digest)
            called, fields["node"] = (node.control, "") if is_direct else (called, node.address)
        try:
            with closing(self._connect(called)) as control:
                yield control.run_task(request_for(task, **fields))
        except PermissionDeniedError:
            if is_direct:
                raise AgentUnreachableError("not all nodes pass this on; upgrade them") from None
            raise

    def _outcome_at(self, address: str, task: str, **fields: Any) -> TaskOutcome:
        with (
            self._show(f"{task} {address}") as advance,
            self._begun(address, task, **fields) as stream,
        ):
            return outcome_of(stream, advance)

    def require_known(
        self, tenant: str, remedy: str = "check the name", doubts: Sequence[str] = ()
    ) -> list[str]:
        """Return the tenant and the customer that a name means, as ``remove`` takes them.

        The figures named in ``doubts`` add to ``doubtful_blocks``. Raise ``ConfigError`` if no node
        that answers knows the name, or has such blocks.
        """
        # The removal tells of a bad name, or of an earlier release.
        meant = self._find("tenant", tenant, remedy, ConfigError, doubts, tenant=tenant)
        return sorted({*meant}) or [tenant]

    def with_all_ranks(self, namespaces: Iterable[str], doubts: Sequence[str]) -> list[str]:
        """Add the namespaces of the engines' other ranks; else like ``require_known``."""
        found, remedy = {*namespaces}, "take a name from `kvlane status`, or clear its tenant"
        for name in sorted(found):
            found.update(self._find("namespace", name, remedy, (), doubts, namespaces=[name]))
        for engine in sorted(self._engines) if self._is_cluster else ():
            # A node may know other ranks of the engine, and not the one that was named.
            found.update(self._find("namespace", engine, remedy, (), (), namespaces=[engine]))
        return sorted(found)

    def _find(
        self, kind: str, name: str, remedy: str, ends: Errors, doubts: Sequence[str], **fields: Any
    ) -> list[str]:
        """Return the notes of the nodes that know a name, or nothing after one of ``ends``."""
        lists, outcomes, doubtful = [], [], 0
        for address in self.addresses:
            try:
                with _named(address):
                    found = self._outcome_at(address, f"find {kind}", **fields)
            except AgentUnreachableError:
                continue
            except ends:
                return []
            doubtful += sum(found.figures.get(each, 0) for each in doubts)
            self._engines.update(each for each in found.figures if each.startswith("ranks of "))
            if kind == "namespace" and DOUBTFUL_CACHE not in found.figures:
                self._inexact.add(address)
            if found.is_flawed:
                lists.append(f"{address} knows {found.notes[0]}")
            else:
                outcomes.append(found)
        self.doubtful_blocks += doubtful
        if lists and not (outcomes or doubtful):
            away = [f"{each} is away and may know it" for each in self._away[:1]]
            known = ", and ".join(lists[:_MOST_LISTS] + away)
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
        fields: dict[str, Any] = {"tenant": tenant, "namespaces": list(namespaces)}
        for address in sorted(self._inexact):
            self.note_flaw(address, "It would clear other namespaces too; upgrade it first.")
        addresses = [each for each in self.addresses if each not in self._inexact]
        with ExitStack() as stack:
            pauses: dict[str, Stream | None] = {} if self._is_cluster else dict.fromkeys(addresses)
            for address in addresses if self._is_cluster else ():
                with self._noting(address, task, passed_over, _later(task)), _named(address):
                    pauses[address], now_ms = stack.enter_context(
                        self._paused(address, task, **fields)
                    )
                    # With one generation on all nodes, an engine that moves sees one clear.
                    fields["generation"] = now_ms or time.time_ns() // 1_000_000
            unreached = (self._members.keys() & addresses) - pauses.keys()
            fields["unreached_nodes"] = [self._members[each].address for each in unreached]
            for address, pause in pauses.items():
                with self._noting(
                    address, task, KvlaneError if self._is_cluster or goes_on else ()
                ):
                    outcomes[address] = self.run(address, task, **fields)
                    if pause is not None and not any(told.HasField("outcome") for told in pause):
                        raise AgentUnreachableError("its pause has ended early; run this again")
        if self._is_cluster:
            with self._noting(self._target, task, KvlaneError):
                self._note_absent(task)
        return outcomes

    @contextmanager
    def _paused(self, address: str, task: str, **fields: Any) -> Iterator[tuple[Stream, int]]:
        """Keep a node from sending the blocks that a task removes. Also tell the agent's time."""
        with self._begun(address, f"pause for {task}", **fields) as pause:
            if (told := next((each for each in pause if each.progress.done_bytes), None)) is None:
                raise AgentUnreachableError("the agent has stopped; start it again")
            yield pause, told.now_ms

    def check_backups(self, address: str, tenant: str) -> None:
        """Have a node name its backups with readable data of a tenant."""
        try:
            self.run(address, "find backups", tenant)
        except KvlaneError as error:
            self.note_flaw(address, f"Its backups are not checked: {error}.")

    def run(self, address: str, task: str, tenant: str, **fields: Any) -> TaskOutcome:
        """Run a task on one node, and add its outcome."""
        outcome = self._outcome_at(address, task, tenant=tenant, **fields)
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
    def _noting(self, address: str, task: str, errors: Errors, later: str = "") -> Iterator[None]:
        try:
            yield
        except errors as error:
            self.note_flaw(address, f"Its data is not {_done(task)}: {error}.{later}")

    def _note_absent(self, task: str) -> None:
        """A node that has joined meanwhile may have been handed blocks."""
        for address in self._away:
            self.note_flaw(address, f"It is away, and not {_done(task)}.{_later(task)}")
        with closing(self._connect(self._target)) as client:
            running = self._running(client)
        asked = {each.address for each in self._members.values()}
        for address in (name for name, each in running.items() if each.address not in asked):
            self.note_flaw(
                address, f"It has just joined, and is not {_done(task)}; run this again."
            )


def _done(task: str) -> str:
    return "erased" if task == "erase" else "cleared"


def _later(task: str) -> str:
    if task == "erase":
        return " Run this again when it is back."
    return " It keeps its blocks until it has met another node, and then clears itself."


@contextmanager
def _named(address: str) -> Iterator[None]:
    """Put a node's address before its refusal."""
    try:
        yield
    except (PermissionDeniedError, CapacityError, ConfigError) as error:
        raise type(error)(f"node {address} refuses: {error}") from None
