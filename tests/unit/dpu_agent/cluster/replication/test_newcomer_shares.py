"""All members together send a newcomer about ``MOST_OFFERS`` offers at a time."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.cluster.protocol.membership.roster import rumor_of
from dpu_agent.cluster.replication.offer_window import MOST_OFFERS
from dpu_agent.cluster.replication.shares import Shares
from kvlane.cluster.v1.gossip_pb2 import Member
from tests.world.agents.loop import MachineClock, VirtualLoop
from tests.world.fault_mix import chain_of
from tests.world.machine import key_rows
from tests.world.network import Network

NEWCOMER = rumor_of(Member(address="10.0.0.1:7946", boot=1, capacity_bytes=1))


class Handover:
    """Endless batches, each of which keeps the newcomer busy for 0.1 s."""

    busy_s = 0.0

    async def batches(self):
        while True:
            yield 0, key_rows(chain_of(0, 1))

    async def offer(self, *_, **__):
        await asyncio.sleep(0.1)
        self.busy_s += 0.1
        return []


@pytest.mark.slow
@pytest.mark.parametrize("members", [4, 64, 256])
def test_the_offers_to_a_newcomer_do_not_grow_with_the_cluster(members):
    rng, handover = Random(0), Handover()
    network = Network(rng)
    loop = VirtualLoop(network, MachineClock(network, rng), rng)
    node = SimpleNamespace(
        roster=SimpleNamespace(peers=range(members), me=NEWCOMER),
        around=lambda: SimpleNamespace(placement=SimpleNamespace(members=[NEWCOMER])),
    )
    edge = SimpleNamespace(node=node, spawn=loop.create_task, now_s=loop.time, random=rng)
    offers = SimpleNamespace(window=SimpleNamespace(is_slow=lambda _: False))
    for _ in range(members):
        Shares(edge, offers=offers, handover=handover).welcome(NEWCOMER)
    network.run(10 * SECOND)
    loop.kill()
    network.run(0)
    assert loop.errors == []
    assert 0.7 < handover.busy_s / 10 / min(members, MOST_OFFERS) < 1.2
