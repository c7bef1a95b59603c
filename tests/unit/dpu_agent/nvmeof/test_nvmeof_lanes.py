"""The lanes run common NVMe commands without Python, in the order of each key."""

import pytest

from dpu_agent.nvmeof.data import libraries
from dpu_agent.nvmeof.namespace_values import Values
from dpu_agent.nvmeof.values.keys import KeyMap
from dpu_agent.nvmeof.wire import Fabrics, Kv, Pdu, Property, Status
from kvlane.capsule import CommandStatus, KeyStatus, Opcode
from kvlane_tools.nvme_host.host import fabrics, kv_command
from kvlane_tools.nvme_host.transports import NvmeCompletion
from tests.support.nvmeof import nvme_rig as rig


def two_queues(target, digests=0):
    """Two I/O queues of one controller, each of which has run a Retrieve."""
    admin, first = rig.connected(target, digests)
    second = rig.Wire(target, digests)
    assert second.run(*rig.connect(2, 1))[0] == 0
    assert (first.retrieve(b"k"), second.retrieve(b"k")) == (None, None)
    return admin, first, second


def store(key, value, command_id=0):
    return rig.capsule(kv_command(Kv.STORE, key, len(value), command_id=command_id), value)


def statuses(pdus):
    return [NvmeCompletion.parse(each[1]).status for each in pdus if each[0] == Pdu.RESPONSE]


def test_io_queues_get_different_lanes_and_their_commands_need_no_python():
    _, first, second = two_queues(target := rig.subsystem_of(has_files=True))
    assert first.link.bridge is not second.link.bridge
    steps = target.python_steps
    assert statuses(first.feed(store(b"k", b"1") + store(b"k", b"2"))) == [0, 0]
    assert (second.retrieve(b"k"), second.run(kv_command(Kv.EXIST, b"k"))[0]) == (b"2", 0)
    assert (first.run(kv_command(Kv.DELETE, b"k"))[0], second.retrieve(b"k")) == (0, None)
    assert target.python_steps == steps


@pytest.mark.parametrize("has_libraries", [True, False])
def test_a_lane_finds_the_same_blocks_as_python(has_libraries, monkeypatch):
    if not has_libraries:
        monkeypatch.setattr(libraries, "address_in", lambda *_: 0)
        for name in "aes_address", "crc32c_address":
            monkeypatch.setattr(libraries, name, getattr(libraries, name).__wrapped__)
    _, io = rig.connected(target := rig.subsystem_of(), digests=3)
    keys = [b"sixteen bytes..."[:length] for length in range(1, 17)]
    for key in keys:
        padded = kv_command(Kv.STORE, key.ljust(16, b"\xff"), 1)._replace(dword11=len(key))
        assert io.run(padded, b"v")[0] == 0
    assert list(target.blocks.blocks) == [KeyMap("nvme").places_of(key)[0] for key in keys]


@pytest.mark.parametrize("capsules", range(4))
def test_a_command_in_another_lane_waits_for_the_store_of_its_key(capsules):
    _, first, second = two_queues(target := rig.subsystem_of(has_files=True))
    first.feed(store(b"k", b"old"))
    target.blocks.capsules_left = capsules
    assert first.feed(store(b"k", b"new")) == second.feed(store(b"k", b"newer")) == []
    assert len(target.unanswered) == 1
    target.blocks.capsules_left = 100
    assert statuses(first.feed(b"") + second.feed(b"")) == [0, 0]
    assert list(target.blocks.blocks.values()) == [b"newer"]


def test_a_waiting_command_holds_up_no_other_namespace():
    target = rig.subsystem_of()
    target.namespaces[2] = other = Values("other", target.namespaces[1].config)
    other.keys = target.namespaces[1].keys  # so equal keys have equal hashes
    _, io = rig.connected(target)
    target.blocks.capsules_left = 0
    io.feed(store(b"k", b"v") + rig.capsule(kv_command(Kv.EXIST, b"k", nsid=2, command_id=1)))
    assert len(target.unanswered) == 2


def test_commands_beyond_the_credits_wait():
    _, io, _ = two_queues(target := rig.subsystem_of())
    target.blocks.capsules_left = 0
    io.feed(b"".join(store(bytes([number]), b"v", number) for number in range(7)))
    assert len(target.unanswered) == rig.CREDITS
    target.blocks.capsules_left = 100
    assert statuses(io.feed(b"")) == [0] * 7


def test_a_store_runs_to_its_end_after_its_host_has_left():
    admin, io, other = two_queues(target := rig.subsystem_of())
    io.feed(store(b"k", b"old"))
    target.blocks.capsules_left = 2
    io.feed(store(b"k", b"new"))
    for each in io, other, admin:
        each.leave()
    assert target.blocks.sessions == 1
    target.blocks.capsules_left = 100
    target.settle()
    assert list(target.blocks.blocks.values()) == [b"new"]
    assert (target.blocks.sessions, target.controllers, target.links.each) == (0, {}, {})


def test_the_end_of_a_session_frees_the_keys_of_its_commands():
    admin, first, second = two_queues(target := rig.subsystem_of())
    target.blocks.capsules_left = 0
    for io in first, second:
        io.feed(b"".join(store(bytes([number]), b"v", number) for number in range(7)))
    for pair in target.session.pairs.values():
        pair.close()
    target.blocks.capsules_left = 100
    assert (first.feed(b""), admin.is_closed, target.controllers) == ([], True, {})
    _, io = rig.connected(target)
    assert [io.retrieve(bytes([number])) for number in range(7)] == [None] * 7


def test_a_controller_that_is_shut_down_runs_no_command():
    admin, io, _ = two_queues(rig.subsystem_of())
    assert admin.run(fabrics(Fabrics.PROPERTY_SET, 0, Property.CONFIGURATION, 1 << 14 | 1))[0] == 0
    assert statuses(io.feed(store(b"k", b"v"))) == [Status.SEQUENCE_ERROR]


@pytest.mark.parametrize(
    ("opcode", "fault", "status"),
    [
        (Opcode.STORE, (CommandStatus.OVER_QUOTA, None), Status.CAPACITY_EXCEEDED),
        (Opcode.STORE, (0, KeyStatus.NO_SPACE), Status.CAPACITY_EXCEEDED),
        (Opcode.STORE, (0, KeyStatus.BAD_LENGTH), Status.INVALID_VALUE_SIZE),
        (Opcode.STORE, (0, KeyStatus.NOT_PERSISTENT), Status.INTERNAL_ERROR),
        (Opcode.STORE, (0, KeyStatus.EXISTS), Status.INTERNAL_ERROR),
        (Opcode.DELETE, (0, KeyStatus.ABORTED), Status.INTERNAL_ERROR),
        (Opcode.EXIST, (CommandStatus.DENIED, None), Status.INTERNAL_ERROR),
    ],
)
def test_a_failed_capsule_fails_the_store_and_keeps_the_old_value(opcode, fault, status):
    _, io, other = two_queues(target := rig.subsystem_of(has_files=True))
    io.feed(store(b"k", b"old"))
    target.blocks.faults[opcode] = fault
    assert statuses(io.feed(store(b"k", b"new"))) == [status]
    assert io.link.bridge.record.failed_commands == (status == Status.INTERNAL_ERROR)
    target.blocks.faults.clear()
    assert other.retrieve(b"k") == b"old"


def test_the_lanes_give_idle_buffers_back():
    _, io, _ = two_queues(target := rig.subsystem_of())
    lent = set(target.links._lent)
    assert len(lent) == 2
    for _ in range(2):
        target.now += 10**9
        assert io.retrieve(b"k") is None
        target.links.step(target.now)
    assert len(target.links._lent) == 1
    assert set(target.links._lent) < lent


def test_a_lack_of_memory_ends_only_its_connection(monkeypatch):
    def refuse(_size):
        raise OSError("no memory")

    _, io, other = two_queues(target := rig.subsystem_of())
    monkeypatch.setattr(target.buffers, "take", refuse)
    assert io.feed(rig.capsule(kv_command(Kv.RETRIEVE, b"k", 9000), nbytes=9000)) == []
    assert (io.is_closed, other.retrieve(b"k")) == (True, None)
    assert target.controllers[1].record.buffer_bytes == 0
