"""A cluster lives through one event after another, far beyond the reach of its journal.

Hosts write during each event. All data stays exact, and only the members that were away for too
long are fenced.
"""

from itertools import count
from random import Random

import pytest

from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.cluster.protocol.membership import roster
from dpu_agent.conversations.catalogue import OWN
from kvlane.capsule import KeyStatus
from kvlane.errors import ConversationUnavailableError
from tests.support.cluster.operated_cluster import ADDRESSES, CHAT, ETCD, records
from tests.world.agents.hosts import PLAIN, key_of

pytestmark = pytest.mark.slow
KEPT_S, EVENTS, KEYS = 100, 8, 4


class Lifetime:
    def __init__(self, cluster, rng):
        self.cluster, self.rng, self.serials = cluster, rng, count()
        self.values, self.blocks, self.tokens = {}, {}, {}

    def write(self, absent=None, has_stopped=False):
        cluster, rng = self.cluster, self.rng
        machine = rng.choice([each for each in cluster.machines if each is not absent])
        agent, number = machine.agent, rng.randrange(KEYS)
        value = self.values[b"%d" % number] = b"%d" % next(self.serials)
        agent.loop.wait_for(agent.nvme.store(b"%d" % number, value, 0))
        key, chat = key_of(PLAIN, number), CHAT._replace(name=str(number))
        if rng.random() < 0.3 and cluster.call(machine, "delete", [key]) != KeyStatus.ABORTED:
            self.blocks[key] = None
        else:
            status = cluster.call(machine, "store", {key: key}, persistent=True)
            assert status in (KeyStatus.OK, KeyStatus.EXISTS)
            self.blocks[key] = key
        if self.tokens.get(chat) and rng.random() < 0.3:
            self.drop(machine, chat, has_failed=absent and not has_stopped)
            self.tokens[chat] = 0
        else:
            assert cluster.commit(machine, chat)
            self.tokens[chat] = (self.tokens.get(chat) or 1) + 1

    def drop(self, machine, chat, has_failed):
        try:
            self.cluster.change(machine, chat, drop=True)
        except ConversationUnavailableError as error:
            may_be_unconfirmed = has_failed and not self.cluster.site.config.cluster.etcd
            if not (may_be_unconfirmed and "applied but not confirmed" in str(error)):
                raise

    def check(self):
        cluster = self.cluster
        assert [each.causes() for each in cluster.running()] == [{}] * len(cluster.machines)
        for machine in cluster.machines:
            nvme, wait_for = machine.agent.nvme, machine.agent.loop.wait_for
            assert {key: wait_for(nvme.retrieve(key)) for key in self.values} == self.values
            assert {e: cluster.call(machine, "retrieve", [e]) for e in self.blocks} == self.blocks
            assert {e: cluster.count_tokens(machine, e) for e in self.tokens} == self.tokens
        kept = sum(len(records(each, OWN)) for each in cluster.machines)
        assert kept == sum(map(bool, self.tokens.values()))

    def forget(self, machine):
        other = next(each.agent for each in self.cluster.machines if each is not machine)
        other.loop.wait_for(other.forget(machine.agent.member.node.mail.address))
        self.cluster.wait(2)

    def outage(self, machine):
        cluster, rng = self.cluster, self.rng
        is_cut, is_long, is_forgotten = (rng.random() < 0.4 for _ in range(3))
        print(f"{is_cut=} {is_long=} {is_forgotten=}")
        if is_cut:
            own = frozenset([machine.host])
            rest = frozenset(each.host for each in cluster.machines) - own
            cluster.site.network.cuts += [(own, rest), (rest, own)]
        else:
            machine.agent.kill(loses_power=rng.random() < 0.5)
        self.write(machine)
        cluster.wait(15)
        if is_forgotten:
            self.forget(machine)
        self.write(machine)
        cluster.wait((KEPT_S + 10) * is_long)
        cluster.site.network.cuts.clear()
        if not is_cut:
            cluster.restart(machine)
        cluster.wait(45)
        if is_long or not is_forgotten:  # one that is forgotten twice in a run may just catch up
            assert machine.agent.serves != is_long
        if not machine.agent.serves:
            machine.agent.loop.wait_for(machine.agent.member.deletions.admit(drops=True))

    def new_disk(self, machine):
        machine.agent.kill(loses_power=True)
        self.write(machine)
        self.cluster.wait(15)
        self.forget(machine)
        self.cluster.renew_disk(machine)

    def rolling_restart(self, _machine):
        for machine in self.cluster.machines:
            machine.agent.loop.wait_for(machine.agent.stop())
            machine.agent.kill()
            self.write(machine, has_stopped=True)
            self.cluster.restart(machine)
            self.cluster.wait(4)

    def scaling(self, _machine):
        if len(self.cluster.machines) == 3:
            self.cluster.start(2)
            return
        agent = self.cluster.machines.pop(2).agent
        assert agent.loop.wait_for(agent.leave())
        agent.loop.wait_for(agent.stop())
        agent.kill()


@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.hard), *range(1, 40)])
def test_all_data_stays_exact_and_no_healthy_member_is_fenced(seed, new_cluster, monkeypatch):
    monkeypatch.setattr(roster, "FORGET_NS", 40 * SECOND)
    rng = Random(seed)
    cluster = new_cluster(ADDRESSES, 2, rng.choice([(), ETCD]))
    cluster.share(deletions_kept_s=KEPT_S, mirror_members=rng.choice([0, 16]))
    cluster.start(3)
    life = Lifetime(cluster, rng)
    events = life.outage, life.new_disk, life.rolling_restart, life.scaling
    for event in rng.choices(events, [4, 1, 1, 2], k=EVENTS):
        life.write()
        machine = rng.choice(cluster.machines)
        print(event.__name__, machine.host)
        event(machine)
        cluster.wait(30)
        life.check()
