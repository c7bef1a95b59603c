"""NVMe values, as the replication of blocks knows them. ``features.values`` has the rules."""

from __future__ import annotations

from typing import NamedTuple, Protocol, runtime_checkable

from dpu_agent.cluster.journal.deletions import Deletions
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.replication.copies import Copies, RepairWatcher
from dpu_agent.cluster.replication.intake import Intake
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.etcd import Etcd
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray


class MemberParts(NamedTuple):
    """The parts of a member that values use."""

    edge: Edge
    intake: Intake
    copies: Copies
    deletions: Deletions
    etcd: Etcd
    keeper: Keeper


class MemberValues(RepairWatcher, Protocol):
    """The values of one member; on the agent's loop."""

    def note_member(self, old: Rumor | None, new: Rumor) -> None:
        """Follow a change of the membership."""

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""

    async def end_older(self) -> int:
        """End the older values of the persistent keys here, and count the keys that fail."""


@runtime_checkable
class ReplicatedValues(Protocol):
    """The values of an agent that becomes a member."""

    def join(self, member: MemberParts) -> MemberValues:
        """Order the values with those of the cluster from now on."""

    def are_values(self, keys: KeyArray) -> Mask:
        """Return which blocks hold values, whose keys do not name their bytes. After ``join``."""
