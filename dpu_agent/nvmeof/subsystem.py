"""The subsystem and its controllers: the state that the queues of hosts share."""

from __future__ import annotations

import itertools
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any, Protocol

import numpy as np

from dpu_agent.config.nvmeof import CMX, MAX_NAMESPACES, NvmeofConfig, PortAddress
from dpu_agent.nvmeof.authentication import ChapKey
from dpu_agent.nvmeof.data.records import CONTROLLER, OwnedRecord
from dpu_agent.nvmeof.exchange import Buffers
from dpu_agent.nvmeof.limits import CONTROLLER_BUFFER_BYTES, MAX_IO_QUEUES
from dpu_agent.nvmeof.namespace_values import AgentFacts, Values
from dpu_agent.nvmeof.sessions import BridgeSession
from dpu_agent.nvmeof.tasks import Allowance, Tasks
from dpu_agent.nvmeof.wire import Kv, NvmeStatusError, Status
from kvlane.base.system.peers import Peer
from kvlane.errors import KvlaneError

_CONTROLLER_IDS = range(1, 0xFFF0)
_log = logging.getLogger(__name__)


class AgentSide(Protocol):
    """The services of the agent, as the first lane's thread calls them."""

    def is_draining(self) -> bool:
        """Return whether new hosts are refused."""

    def random_bytes(self, count: int) -> bytes:
        """Return bytes that no host can foresee."""

    async def open_session(
        self, host: str, values: Values, on_end: Callable[[], None]
    ) -> BridgeSession:
        """Open a session, or raise ``KvlaneError``; ``on_end`` tells that the agent closed it."""

    def close_session(self, session: BridgeSession) -> None:
        """Close a session that has no capsule in flight."""

    def list_keys(self, values: Values, first: bytes, most: int) -> Awaitable[list[bytes]]:
        """Return ``KeyMap.listed`` over all tiers."""

    def on_loop[T](self, work: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Run work on the agent's loop."""

    def set_up[T](self, make: Callable[[], T]) -> Awaitable[T]:
        """Make a slow call of the NIC in another thread; raise ``CapacityError`` without one."""

    def admit(self, peer: Peer) -> None:
        """Raise ``PermissionDeniedError`` unless the agent trusts a peer."""

    def note_refusal(self, host: str, reason: str) -> None:
        """Audit a refused host."""


class EndingQueue(Protocol):
    """A queue, as its controller sees it."""

    def close(self, fault: str = "") -> None:
        """End the queue's connection."""


class Subsystem:
    """One for an agent. All but ``counts`` belongs to the first lane's thread."""

    def __init__(
        self,
        config: NvmeofConfig,
        facts: AgentFacts,
        keys: Mapping[str, ChapKey],
        agent: AgentSide,
    ) -> None:
        self.nqn, self.facts, self.keys, self.agent = config.nqn, facts, keys, agent
        self.is_cmx = config.profile == CMX
        self.opcodes = set(Kv) - ({Kv.DELETE, Kv.LIST} if self.is_cmx else set())
        self.namespaces = {each.id: Values(name, each) for name, each in config.served().items()}
        self.ports: list[PortAddress] = []
        self.controllers: dict[int, Controller] = {}
        self.tasks = Tasks()
        self.buffers = Buffers(self.tasks, agent.set_up)
        self.counts = Counter[str]()
        self.now = 0
        """The time in nanoseconds, which the edge sets before each input."""
        self._ids = itertools.cycle(_CONTROLLER_IDS)

    def namespaces_of(self, host_nqn: str) -> dict[int, Values]:
        """Return the namespaces that a host may use, in the order of their ids."""
        ordered = sorted(self.namespaces.items())
        return {nsid: values for nsid, values in ordered if values.config.admits(host_nqn)}

    def new_id(self) -> int:
        """Return an id that no controller has, and that none has had lately."""
        return next(each for each in self._ids if each not in self.controllers)

    def refuse(self, host_nqn: str, reason: str) -> None:
        """Count, log and audit a refused host."""
        self.counts["nvmeof_refused_hosts"] += 1
        _log.warning("the NVMe host %r is refused: %s", host_nqn, reason)
        self.agent.note_refusal(host_nqn, reason)


class Controller:
    """One host's association: an admin queue, its I/O queues, and a session for each namespace."""

    def __init__(
        self, subsystem: Subsystem, host: tuple[str, bytes], keep_alive_ms: int, *, discovers: bool
    ) -> None:
        self.subsystem, self.host, self.discovers = subsystem, host, discovers
        self.id, self.host_nqn = subsystem.new_id(), host[0]
        self.namespaces = {} if discovers else subsystem.namespaces_of(self.host_nqn)
        self.queues: dict[int, EndingQueue] = {}
        self.keep_alive_ms = keep_alive_ms
        self.configuration, self.io_queues, self.event_requests = 0, MAX_IO_QUEUES, 0
        self.forgiving = np.zeros(MAX_NAMESPACES + 1, np.bool_)
        """For each namespace id, whether the Delete of a missing key succeeds."""
        self._owned = OwnedRecord(CONTROLLER)
        self.record, self.address = self._owned.fields, self._owned.address
        self.record.heard_at, self.record.forgiving = subsystem.now, self.forgiving.ctypes.data
        self.allowance = Allowance(CONTROLLER_BUFFER_BYTES)
        """For the commands that Python runs; the lanes count theirs in the record."""
        self.running = 0
        """The number of queues whose commands may still use a session or the record."""
        self._sessions: dict[str, BridgeSession] = {}
        self._opening = Allowance(1)
        subsystem.controllers[self.id] = self

    @property
    def is_enabled(self) -> bool:
        """Whether the host has enabled the controller, and has not shut it down."""
        return bool(self.record.is_enabled)

    def configure(self, configuration: int) -> None:
        """Set the property CC."""
        self.configuration, self.record.is_enabled = configuration, configuration & 0xC001 == 1

    async def session(self, values: Values) -> BridgeSession:
        """Return the session for a namespace, which its first command opens."""
        if values.name not in self._sessions:
            await self._opening.take(1)
            try:
                if values.name not in self._sessions:
                    opening = self.subsystem.agent.open_session
                    session = await opening(self.host_nqn, values, self.close)
                    self._sessions[values.name] = session
            except KvlaneError as error:
                _log.warning("the NVMe namespace %s is not ready: %s", values.name, error)
                raise NvmeStatusError(Status.NAMESPACE_NOT_READY) from error
            finally:
                self._opening.give_back(1)
        return self._sessions[values.name]

    def reset(self) -> None:
        """End the I/O queues (Base 3.7.2)."""
        for queue in [queue for number, queue in self.queues.items() if number]:
            queue.close()

    def close(self) -> None:
        """End all queues. Stores whose values have arrived still run to their end."""
        while self.queues:
            self.queues.popitem()[1].close()
        self.settle()

    def settle(self) -> None:
        """Close the sessions and give up the id, if no queue and no command is left."""
        if not (self.queues or self.running) and self.subsystem.controllers.get(self.id) is self:
            del self.subsystem.controllers[self.id]
            while self._sessions:
                self.subsystem.agent.close_session(self._sessions.popitem()[1])
