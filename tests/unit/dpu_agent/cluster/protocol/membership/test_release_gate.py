"""Nodes of releases before 0.3.0 are refused, and no others."""

from random import Random

import pytest

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.cluster.protocol.membership.key_ring import KeyRing
from dpu_agent.cluster.protocol.membership.mail import Mail
from dpu_agent.cluster.protocol.membership.releases import UPGRADE_STEP
from dpu_agent.cluster.protocol.membership.roster import ALIVE, DEAD, LEFT, SUSPECT
from kvlane.cluster.v1.gossip_pb2 import Attach, Member, Packet
from kvlane.errors import VersionMismatchError

REGION, ENDPOINT = {"addr": 1}, {"qp_num": 1}


def delivered(packet: Packet) -> Packet:
    sender, receiver = (
        Mail(f"node:{boot}", boot, KeyRing({1: bytes(32)}, Random(boot))) for boot in (1, 2)
    )
    return receiver.open(sender.seal(packet))


def gossip(**fields) -> Packet:
    return Packet(rumors=[Member(address="node:3", boot=3, **fields).SerializeToString()])


@pytest.mark.parametrize(
    ("packet", "address"),
    [
        (gossip(state=ALIVE, learns_deletions=True), "node:3"),
        (gossip(state=SUSPECT), "node:3"),
        (Packet(attach=Attach()), "node:1"),
        (Packet(attach=Attach(endpoint=ENDPOINT, region=REGION)), "node:1"),
    ],
    ids=["alive", "suspect", "fetcher", "holder"],
)
def test_a_running_node_of_an_earlier_release_is_refused_with_the_step(packet, address):
    with pytest.raises(VersionMismatchError) as caught:
        delivered(packet)
    assert caught.value.cause == f"node {address} has a release before 0.3.0"
    assert caught.value.remedy == UPGRADE_STEP == REMEDIES["cluster_release_refused"]


@pytest.mark.parametrize(
    "packet",
    [
        gossip(state=ALIVE, knows_partitions=True),
        gossip(state=LEFT),  # as the list on disk has it
        gossip(state=DEAD),
        Packet(attach=Attach(transport="tcp")),
        Packet(attach=Attach(refusal="the holder serves only shm")),
        Packet(attach=Attach(endpoint=ENDPOINT, region=REGION, probe=REGION)),
        Packet(attach=Attach(endpoint=ENDPOINT)),
    ],
    ids=["alive", "listed", "dead", "fetcher", "refusal", "holder", "second step"],
)
def test_nodes_of_0_3_and_absent_ones_pass(packet):
    assert delivered(packet).sender == "node:1"
