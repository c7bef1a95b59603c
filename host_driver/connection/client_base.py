"""The calls that the asyncio client and the blocking client share."""

from __future__ import annotations

from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from host_driver.connection.forking import stays_in_its_process
from host_driver.connection.session import Session
from host_driver.offload.capabilities import OffloadCapabilities, pipeline_root


class Client:
    """The calls of a connection that never wait for the agent."""

    def __init__(self, session: Session, root: bytes) -> None:
        self._session = session
        self._short_path = session.short_path
        self.root_key = pipeline_root(root, session.pipeline)
        """The parent of every chain: keys are ``block_chain(root_key, tokens, block_tokens)``."""

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Return zeroed registered memory; it and its views are transferred without a copy."""
        self._session.require_open()
        return self._session.memory.alloc(nbytes)

    def register(self, memory: Any) -> None:
        """Register the caller's memory until ``free``, for transfers without a copy.

        Raises ``ConfigError`` if it overlaps a region, ``CapacityError`` for too many regions.
        """
        self._session.require_open()
        self._session.memory.register(memory)

    def counters(self) -> dict[str, int]:
        """Return the counters of this host's NIC and of this connection's offload jobs."""
        return self._session.counters()

    def capabilities(self) -> OffloadCapabilities:
        """Return the steps that the agent runs as jobs, with their limits and rates."""
        return self._session.jobs.offered

    @property
    def pipeline(self) -> str:
        """The steps that the agent applies to stored blocks. A lossy one changes ``root_key``."""
        return self._session.pipeline

    @property
    def agent_metrics(self) -> str:
        """``host:port`` of a private emulated agent's metrics; empty if it serves none."""
        return self._session.agent_metrics

    @property
    def draining(self) -> bool:
        """True while the agent drains: finish your calls, and connect elsewhere."""
        return self._session.draining

    def __reduce__(self) -> NoReturn:
        raise stays_in_its_process()
