"""A member's lanes read settled values by themselves, and leave the other steps to the member."""

from random import Random

import pytest

from dpu_agent.cluster.protocol.deletions.journal import DeletionJournal
from dpu_agent.cluster.protocol.limits import NEVER
from dpu_agent.nvmeof.values import lane_floors as value_order
from dpu_agent.nvmeof.values.keys import EMPTY, FIRST, SECOND, KeyMap
from dpu_agent.nvmeof.values.lane_floors import ValueOrder
from dpu_agent.nvmeof.wire import ONLY_IF_ABSENT, ONLY_IF_PRESENT, Kv, Status
from kvlane.capsule import CommandStatus, KeyStatus, Opcode
from kvlane.cluster.v1.gossip_pb2 import Deletion, Member
from kvlane.errors import AgentUnreachableError
from kvlane_tools.nvme_host.host import kv_command
from tests.support.nvmeof import nvme_rig as rig

KEYS = KeyMap("nvme")
PLACES = KEYS.places_of(b"k")


class Cluster:
    """A ``SharedValues`` and its ``ValueStore``, which notes its calls."""

    def __init__(self):
        self.journal = DeletionJournal(Member(boot=1), [], 0)
        self.order = ValueOrder(self.journal, [KEYS.tenant])
        self.order_address, self.place, self.calls = self.order.address, SECOND, []
        self.order.publish(0, NEVER)

    def is_settled(self, key, hinted):
        return False

    async def locate(self, key, *, fetches):
        self.calls.append("fetch" if fetches else "locate")
        return self.place

    async def begin_store(self, key, must_exist, *, is_empty):
        self.calls.append("begin")
        return self if must_exist is None else None

    async def end(self, *, is_stored):
        self.calls.append("stored" if is_stored else "given up")

    def refusal(self, cause):
        self.calls.append("refusal")
        return AgentUnreachableError(cause)


@pytest.fixture
def cluster():
    return Cluster()


@pytest.fixture
def target(cluster):
    target = rig.subsystem_of()
    target.namespaces[1].share(cluster)
    return target


def store(io, value=b"v", options=0):
    return io.run(kv_command(Kv.STORE, b"k", len(value), options), value)[0]


def test_settled_values_and_misses_need_no_python_in_any_lane(target, cluster):
    target.blocks.blocks[PLACES[FIRST]], target.blocks.stamps[PLACES[FIRST]] = b"v", 7
    cluster.journal.floors.add(Deletion(keys=b"".join(PLACES), stamp=7))
    queues = rig.connected(target)[1], rig.Wire(target)
    assert queues[1].run(*rig.connect(2, 1))[0] == 0
    assert queues[0].link.bridge is not queues[1].link.bridge
    assert [io.retrieve(b"k") for io in queues] == [b"v", b"v"]
    steps = target.python_steps
    for io in queues:
        assert (io.retrieve(b"k"), io.retrieve(b"other")) == (b"v", None)
        assert io.run(kv_command(Kv.EXIST, b"k"))[0] == 0
    assert (target.python_steps, cluster.calls) == (steps, [])


@pytest.mark.parametrize(
    ("stamps", "floor", "complete_at"),
    [
        pytest.param({FIRST: 6}, 7, 0, id="overwritten"),
        pytest.param({FIRST: 0}, 7, 0, id="unstamped"),
        pytest.param({FIRST: 8}, 7, 0, id="unfinished"),
        pytest.param({FIRST: 7, EMPTY: 7}, 7, 0, id="two places"),
        pytest.param({}, 7, 0, id="changed lately"),
        pytest.param({}, 0, NEVER, id="directory incomplete"),
    ],
)
def test_a_doubtful_key_is_located(target, cluster, stamps, floor, complete_at):
    for place, stamp in stamps.items():
        target.blocks.blocks[PLACES[place]], target.blocks.stamps[PLACES[place]] = b"old", stamp
    cluster.journal.floors.add(Deletion(keys=b"".join(PLACES), stamp=floor))
    cluster.order.publish(complete_at, NEVER)
    cluster.place = None
    assert rig.connected(target)[1].run(kv_command(Kv.EXIST, b"k"))[0] == Status.KEY_DOES_NOT_EXIST
    assert cluster.calls == ["locate"]


@pytest.mark.parametrize("has_value", [False, True])
def test_a_settled_key_is_located_without_a_lease(target, cluster, has_value):
    if has_value:
        target.blocks.blocks[PLACES[FIRST]], target.blocks.stamps[PLACES[FIRST]] = b"v", 7
        cluster.journal.floors.add(Deletion(keys=b"".join(PLACES), stamp=7))
    cluster.order.publish(0, leased_until=0)
    cluster.place = None
    assert rig.connected(target)[1].retrieve(b"k") is None
    assert cluster.calls == ["fetch"]


def test_a_value_that_vanishes_before_each_read_fails_the_retrieve(target, cluster):
    cluster.order.publish(NEVER, NEVER)
    status = rig.connected(target)[1].run(kv_command(Kv.RETRIEVE, b"k", 8), nbytes=8)[0]
    assert (status, cluster.calls) == (Status.INTERNAL_ERROR, ["fetch"] * 4)


def test_a_store_writes_into_the_members_place(target, cluster):
    assert store(rig.connected(target)[1]) == 0
    assert (target.blocks.blocks, cluster.calls) == ({PLACES[SECOND]: b"v"}, ["begin", "stored"])


def test_a_failed_condition_writes_nothing(target):
    _, io = rig.connected(target)
    assert store(io, options=ONLY_IF_ABSENT) == Status.KEY_EXISTS
    assert store(io, options=ONLY_IF_PRESENT) == Status.KEY_DOES_NOT_EXIST
    assert not target.blocks.blocks


@pytest.mark.parametrize(
    ("fault", "status", "tries"),
    [
        ((CommandStatus.OVER_QUOTA, None), Status.CAPACITY_EXCEEDED, 1),
        ((CommandStatus.DENIED, None), Status.INTERNAL_ERROR, 1),
        ((0, KeyStatus.NO_SPACE), Status.CAPACITY_EXCEEDED, 1),
        ((0, KeyStatus.EXISTS), Status.INTERNAL_ERROR, 4),
    ],
)
def test_a_failed_write_ends_its_store(target, cluster, fault, status, tries):
    target.blocks.faults[Opcode.STORE] = fault
    assert store(rig.connected(target)[1]) == status
    assert cluster.calls == ["begin", "given up"] * tries


def test_the_end_of_a_session_ends_its_store(target, cluster):
    _, io = rig.connected(target)
    target.blocks.capsules_left = 0
    assert io.feed(rig.capsule(kv_command(Kv.STORE, b"k", 1), b"v")) == []
    for pair in target.session.pairs.values():
        pair.close()
    target.settle()
    assert (cluster.calls, target.controllers) == (["begin", "given up"], {})


@pytest.mark.parametrize("error", [AgentUnreachableError("silent"), ValueError("a bug")])
def test_a_failed_step_fails_its_command_and_frees_the_key(target, cluster, error):
    async def fail(**_):
        del cluster.end
        raise error

    cluster.end = fail
    _, io = rig.connected(target)
    assert store(io) == Status.INTERNAL_ERROR
    target.blocks.blocks.clear()
    assert store(io) == 0


def test_an_unconfirmed_delete_fails_and_is_logged(target, cluster):
    target.blocks.faults[Opcode.DELETE] = 0, KeyStatus.ABORTED
    assert rig.connected(target)[1].run(kv_command(Kv.DELETE, b"k"))[0] == Status.INTERNAL_ERROR
    assert cluster.calls == ["refusal"]


def test_a_shared_row_never_has_a_lower_floor_than_its_keys(monkeypatch):
    monkeypatch.setattr(value_order, "FLOOR_COUNT", 4)
    rng, journal = Random(0), DeletionJournal(Member(boot=1), [], 0)
    keys = [KEYS.places_of(b"%d" % number) for number in range(12)]
    journal.floors.add(first := Deletion(keys=b"".join(keys[0]), stamp=50))
    order, noted = ValueOrder(journal, [KEYS.tenant]), [first]
    for _ in range(500):
        if rng.random() < 0.5 and noted:
            journal.floors.forget(noted.pop(rng.randrange(len(noted))))
        else:
            noted.append(Deletion(keys=b"".join(rng.choice(keys)), stamp=rng.randrange(1, 99)))
            journal.floors.add(noted[-1])
        for key, floor in journal.floors._stamps.items():
            assert order._floors[key[0] % 4] >= floor
    for each in noted:
        journal.floors.forget(each)
    assert not order._floors.any()
