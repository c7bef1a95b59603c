"""The announcer of a real store, with two simulated homes and in virtual time."""

from types import SimpleNamespace

import pytest

from dpu_agent.cluster.directory import block_changes
from dpu_agent.cluster.directory.announcer import BlockAnnouncer
from dpu_agent.cluster.protocol.directory import publisher
from dpu_agent.cluster.protocol.limits import MS, SECOND
from dpu_agent.cluster.protocol.placement.homes import fingerprints_of
from tests.support.blocks import random_keys
from tests.support.storage.plain_stores import make_store, put
from tests.world.agents.loop import MachineClock, VirtualLoop
from tests.world.world import World

KEYS, NEW = random_keys(6000, 1), random_keys(1, 2)


class Rig:
    def __init__(self, stored=KEYS):
        self.world = world = World(0)
        self.holder, self.home = holder, _ = world.start_settled(2)
        world.network.run(2 * SECOND)
        self.publisher, self.store = holder.node.publisher, make_store(len(KEYS) + 1)
        put(self.store, stored)
        edge = SimpleNamespace(node=holder.node, flush=holder.flush, now_ns=lambda: holder.now)
        edge.now_s = lambda: holder.now / SECOND
        own = SimpleNamespace(stores=[self.store], exist=self.store.exist)
        self.announcer = BlockAnnouncer(edge, own)
        self.loop = VirtualLoop(world.network, MachineClock(world.network, world.rng), world.rng)

    def begin(self):
        return self.loop.create_task(self.announcer.announce())

    def until(self, holds, limit_ns=3 * SECOND):
        assert self.world.run_until(holds, limit_ns, MS)

    def listed(self):
        return set(map(int, self.home.node.directory.entries().get(self.holder.node.mail.boot, ())))

    def has_listed(self, keys):
        return self.listed() >= set(fingerprints_of(keys).tolist())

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


@pytest.fixture
def running():
    """Yield a rig whose announcer runs, and has been quiet for a second."""
    rig = Rig(KEYS[:8])
    task = rig.loop.create_task(rig.announcer.keep_announcing())
    rig.until(lambda: rig.has_listed(KEYS[:8]))
    rig.world.network.run(SECOND)
    yield rig
    task.cancel()
    rig.until(task.done)


def test_steady_stores_share_their_announcements_and_are_listed_within_300_ms(running):
    sizes = set()
    for count in range(9, 109):
        put(running.store, KEYS[count - 1 : count])
        running.world.network.run(20 * MS)
        sizes.add(len(running.listed()))
        assert running.has_listed(KEYS[: max(count - 15, 8)])
    assert len(sizes) <= 10


@pytest.mark.parametrize("hurries", ["a quiet time", "many blocks", "a copy"])
def test_blocks_skip_the_wait_for_a_batch(running, hurries):
    running.store.delete(KEYS[:1])  # a loss needs a second look, which must delay no later block
    put(running.store, NEW)
    running.until(lambda: running.has_listed(NEW), 50 * MS)
    if hurries == "a quiet time":
        running.world.network.run(100 * MS)
    put(running.store, keys := KEYS[8 : 300 if hurries == "many blocks" else 9])
    if hurries == "a copy":
        running.announcer.end_batch()
    running.until(lambda: running.has_listed(keys), 50 * MS)


def test_the_last_blocks_of_a_burst_are_listed_soon_after_its_end(running):
    for row in range(8, 11):
        running.world.network.run(20 * MS)
        put(running.store, KEYS[row : row + 1])
    running.until(lambda: running.has_listed(KEYS[:11]), 130 * MS)


def test_a_block_that_is_deleted_while_its_batch_waits_is_never_listed(running):
    put(running.store, NEW)
    running.until(lambda: running.has_listed(NEW))
    put(running.store, KEYS[8:10])
    running.store.delete(gone := KEYS[7:9])
    running.until(running.loop.create_task(running.announcer.withdraw(gone)).done, 50 * MS)
    for _ in range(60):
        assert running.listed().isdisjoint(fingerprints_of(gone).tolist())
        running.world.network.run(10 * MS)
    assert running.has_listed(KEYS[9:10])


@pytest.mark.parametrize("count", [1, 7])
def test_cleared_blocks_are_unlisted_without_waiting_for_their_batch(running, count):
    put(running.store, NEW)
    running.until(lambda: running.has_listed(NEW))
    running.store.delete(gone := KEYS[:count])
    running.until(running.loop.create_task(running.announcer.withdraw_losses()).done, 50 * MS)
    assert running.listed().isdisjoint(fingerprints_of(gone).tolist())
    assert running.has_listed(NEW)
