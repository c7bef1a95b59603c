"""The gate against nodes of earlier releases, which it knows by what their messages lack."""

from __future__ import annotations

from dpu_agent.cluster.protocol.membership.roster import DEAD, read_rumor
from kvlane.cluster.v1.gossip_pb2 import Attach, Packet
from kvlane.errors import VersionMismatchError
from kvlane.limits import OLDEST_PEER_RELEASE

UPGRADE_STEP = (
    f"upgrade all nodes to {OLDEST_PEER_RELEASE} first, or stop all before you start this release"
)


def require_supported(packet: Packet) -> None:
    """Raise ``VersionMismatchError`` for a packet that shows a running node of an earlier release.

    Dropping only that node's rumor would hide its blocks from a DELETE. Members that are gone pass,
    since those from the list on disk have no flags either.
    """
    for rumor in filter(None, map(read_rumor, packet.rumors)):
        if rumor.state < DEAD and not rumor.member.knows_partitions:  # the flag that came last
            raise _refusal(rumor.address)
    # A node of 0.2.0 gossips as one of 0.3.0 does.
    if packet.HasField("attach") and _lacks_transports(packet.attach):
        raise _refusal(packet.sender)


def _lacks_transports(attach: Attach) -> bool:
    """Such a node asks for a session with an empty message, and its answer offers no probe."""
    return not attach.ByteSize() or (attach.HasField("region") and not attach.HasField("probe"))


def _refusal(address: str) -> VersionMismatchError:
    cause = f"node {address} has a release before {OLDEST_PEER_RELEASE}"
    return VersionMismatchError.because(cause, remedy=UPGRADE_STEP)
