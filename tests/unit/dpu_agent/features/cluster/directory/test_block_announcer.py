"""The announcer of a real store, with two simulated homes and in virtual time."""

from types import SimpleNamespace

import pytest

from dpu_agent.cluster.directory import publisher
from dpu_agent.cluster.limits import MS, SECOND
from dpu_agent.cluster.placement.homes import fingerprints_of
from dpu_agent.features.cluster.directory import block_changes
from dpu_agent.features.cluster.directory.announcer import BlockAnnouncer
from kvlane_tools.world.agents.loop import MachineClock, VirtualLoop
from kvlane_tools.world.world import World
from tests.support.blocks import random_keys
from tests.support.storage.plain_stores import make_store, put

KEYS, NEW = random_keys(6000, 1), random_keys(1, 2)


class Rig:
    def __init__(self):
        self.world = world = World(0)
        self.holder, self.home = holder, _ = world.start_settled(2)
        world.network.run(2 * SECOND)
        self.publisher, self.store = holder.node.publisher, make_store(len(KEYS) + 1)
        put(self.store, KEYS)
        edge = SimpleNamespace(node=holder.node, flush=holder.flush, now_ns=lambda: holder.now)
        own = SimpleNamespace(stores=[self.store], exist=self.store.exist)
        self.announcer = BlockAnnouncer(edge, own)
        self.loop = VirtualLoop(world.network, MachineClock(world.network, world.rng), world.rng)

    def begin(self):
        return self.loop.create_task(self.announcer.announce())

    def until(self, holds, limit_ns=3 * SECOND):
        assert self.world.run_until(holds, limit_ns, MS)

    def listed(self):
        return set(map(int, self.home.node.directory.entries().get(self.holder.node.mail.boot, ())))

    def settle(self, keys):
        self.until((announcing := self.begin()).done, 20 * SECOND)
        announcing.result()
        self.until(lambda: not self.home.node.directory.is_filling, 20 * SECOND)
        self.until(lambda: not self.announcer.lag_ns(self.holder.now), 20 * SECOND)
        assert self.listed() == set(fingerprints_of(keys).tolist())


@pytest.fixture
def rig(monkeypatch):
    monkeypatch.setattr(block_changes, "STEP_SLOTS", 256)
    monkeypatch.setattr(publisher, "_CROWDED_BYTES", 0)
    return Rig()


@pytest.mark.slow
def test_a_start_stays_close_to_its_homes_and_lets_deletes_and_new_blocks_pass(rig):
    rig.home.slowness_ns = MS
    announcing = rig.begin()
    rig.until(rig.listed)
    rig.store.delete(KEYS[-1:])
    put(rig.store, NEW)
    rig.until(rig.loop.create_task(rig.announcer.withdraw(KEYS[-1:])).done)
    assert not rig.publisher.may_be_listed(fingerprints_of(KEYS[-1:])).any()
    assert rig.publisher.holds(fingerprints_of(NEW)).all()
    assert not announcing.done()
    while not announcing.done():
        assert rig.publisher.is_announcing
        assert len(rig.publisher.held) - len(rig.listed()) < 2500
        rig.world.network.run(MS)
    rig.store.delete(NEW)
    rig.until(rig.begin().done)
    rig.settle(KEYS[:-1])


def test_a_silent_home_stops_a_start_only_for_a_second(rig):
    rig.home.is_up = False
    announcing = rig.begin()
    rig.world.network.run(500 * MS)
    assert not announcing.done()
    rig.until(announcing.done, SECOND)
    assert (len(rig.publisher.held), rig.publisher.is_announcing) == (len(KEYS), False)


def test_a_failed_look_leads_to_announcing_everything_again(rig, monkeypatch):
    rig.settle(KEYS)
    rig.store.delete(KEYS[:10])
    with monkeypatch.context() as patch:
        patch.setattr(block_changes.BlockStore, "describe", lambda *_: 1 / 0)
        rig.until((failing := rig.begin()).done)
    assert isinstance(failing.exception(), ZeroDivisionError)
    assert rig.publisher.is_announcing
    rig.settle(KEYS[10:])
