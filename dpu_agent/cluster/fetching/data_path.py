"""The way of blocks between members, as the rest of the cluster's code needs it.

``rdma_path`` has the NICs and the lanes behind it. A simulation gives a stand-in.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Protocol

from dpu_agent.base.supervisor import Loop
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.core.replicas import MaySend
from dpu_agent.data.remote.deferred import Defer
from kvlane.cluster.v1.gossip_pb2 import Packet


class DataPath(Protocol):
    """Lives on the agent's loop."""

    async def start(self, defer: Defer) -> None:
        """Have the hosts' lanes pass the commands that need the cluster to ``defer``."""

    async def stop(self) -> None:
        """End all transfers for good."""

    async def fetch(self, holder: Rumor, owner: int, keys: bytes) -> Packet:
        """Have a holder store blocks here, and return its answer."""

    async def await_sends(self) -> None:
        """Wait for the sends that have begun. Overdue ones are broken off after a call's time."""

    async def restrict_sends(self, may_send: MaySend | None) -> None:
        """Answer that the other blocks are missing; None ends that."""

    def end_sessions(self) -> None:
        """End the sessions over which other members fetch from this one."""

    def doubt(self, address: str) -> None:
        """Check the ports of a member that has not answered."""

    def loops(self) -> Mapping[str, Loop]:
        """Return its background loops by name."""

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""

    def counts(self) -> Counter[str]:
        """Return what the lanes have counted, by the names in ``counters.py``."""
