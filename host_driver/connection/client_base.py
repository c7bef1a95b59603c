"""The calls that the asyncio client and the blocking client share."""

from __future__ import annotations

from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.interrupts import defers_signals
from host_driver.command_queue.single_job import DELETE, EXIST, MATCH, RETRIEVE, STORE
from host_driver.connection.forking import stays_in_its_process
from host_driver.connection.session import Session
from host_driver.connection.switch import Call, Switch
from host_driver.offload.capabilities import OffloadCapabilities, pipeline_root
from host_driver.operations.whole_block import LastBlock, WholeBlock

_SHORT_OPCODES: dict[Call, int] = {
    Session.store: STORE,
    Session.retrieve: RETRIEVE,
    Session.match: MATCH,
    Session.exist: EXIST,
    Session.delete: DELETE,
}


def short_opcode(call: Call, options: dict[str, Any]) -> int:
    """Return the opcode with which a call may try the short path, or 0.

    No option but ``offset`` may be set.
    """
    for name, value in options.items():
        if value is not None and value is not False and name != "offset":
            return 0
    return _SHORT_OPCODES.get(call, 0)


class Client:
    """The calls of a connection that never wait for the agent."""

    def __init__(self, session: Session | Switch, root: bytes) -> None:
        """A switch comes with its root key; a session's pipeline may still change ``root``."""
        if isinstance(session, Session):
            session, root = Switch.over(session), pipeline_root(root, session.pipeline)
        self._switch = session
        self._last_block = LastBlock()
        self.root_key = root
        """The parent of every chain: keys are ``block_chain(root_key, tokens, block_tokens)``."""

    @defers_signals
    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Return zeroed registered memory; it and its views are transferred without a copy.

        Shared memory copies it on a connection with a fallback, or to a cluster.
        """
        self._switch.require_open()
        return self._switch.memory.alloc(nbytes)

    @defers_signals
    def register(self, memory: Any) -> None:
        """Register the caller's memory until ``free``. Over RDMA, that saves a copy.

        Raises ``ConfigError`` if it overlaps a region, ``CapacityError`` for too many regions.
        """
        self._switch.require_open()
        self._switch.memory.register(memory)

    @defers_signals
    def counters(self) -> dict[str, int]:
        """Return the counters of this host's NIC and of this connection's offload jobs."""
        return self._switch.needed_session().counters()

    def capabilities(self) -> OffloadCapabilities:
        """Return the steps that the agent runs as jobs, with their limits and rates."""
        session = self._switch.session
        return OffloadCapabilities() if session is None else session.jobs.offered

    @property
    def pipeline(self) -> str:
        """The steps that the agent applies to stored blocks. A lossy one changes ``root_key``."""
        return self._switch.pipeline

    @property
    def transport(self) -> str:
        """The way of the blocks: "shm", "rdma", "tcp" or "udp"; empty in an outage."""
        session = self._switch.session
        return "" if session is None else session.transport.name

    @property
    def agent_metrics(self) -> str:
        """``host:port`` of a private emulated agent's metrics; empty if it serves none."""
        session = self._switch.session
        return "" if session is None else session.agent_metrics

    @property
    def draining(self) -> bool:
        """True while the agent drains: finish your calls, and connect elsewhere."""
        session = self._switch.session
        return session is not None and session.draining

    def _whole_block(self) -> WholeBlock:
        holder = self._switch.session or self._switch.pool
        return WholeBlock(
            holder.namespace.block_bytes if holder is not None else 0, self._last_block
        )

    def __reduce__(self) -> NoReturn:
        raise stays_in_its_process()
