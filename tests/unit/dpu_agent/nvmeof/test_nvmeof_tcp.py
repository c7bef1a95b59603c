"""NVMe/TCP's PDUs, errors and deadlines, and the order of a queue's first commands."""

import pytest

from dpu_agent.config.nvmeof import DISCOVERY_NQN
from dpu_agent.nvmeof import limits, wire
from dpu_agent.nvmeof.tcp import Fatal
from dpu_agent.nvmeof.wire import Admin, Kv, NvmeCommand, Pdu, Status
from kvlane_tools.nvme_host.host import kv_command
from kvlane_tools.nvme_host.transports import NvmeCompletion
from tests.support.nvmeof import nvme_rig as rig

EXIST = rig.capsule(kv_command(Kv.EXIST, b"k"))
LONG_STORE = kv_command(Kv.STORE, b"k", 100_000)
VALUE = bytes(range(250)) * 400


def changed(data, at, value):
    return data[:at] + bytes([value]) + data[at + 1 :]


def data_pdu(first, data, digests=0, tag=0):
    return rig.pdu(Pdu.HOST_DATA, wire.DATA_FIELDS.pack(0, tag, first, len(data)), data, digests)


def amid_a_store(digests=0):
    """A queue whose R2T for a second value of the key is open."""
    _, io = rig.connected(rig.subsystem_of(), digests)
    io.run(kv_command(Kv.STORE, b"k", 3), b"old")
    [(kind, fields, _)] = io.feed(rig.capsule(LONG_STORE, nbytes=len(VALUE), digests=digests))
    assert (kind, wire.DATA_FIELDS.unpack(fields)) == (Pdu.READY_TO_TRANSFER, (0, 0, 0, len(VALUE)))
    return io


@pytest.mark.slow
@pytest.mark.parametrize("digests", [0, 3])
@pytest.mark.parametrize("piece", [13, 40_000, 1 << 20])
def test_a_value_arrives_in_any_pieces(digests, piece):
    io = amid_a_store(digests)
    stream = data_pdu(0, VALUE[:70_000], digests) + data_pdu(70_000, VALUE[70_000:], digests)
    [(_, fields, _)] = io.feed(stream, piece)
    assert (NvmeCompletion.parse(fields).status, io.retrieve(b"k")) == (0, VALUE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stream", "error"),
    [
        (changed(EXIST, 0, Pdu.RESPONSE), (Fatal.INVALID_HEADER_FIELD, 0)),
        (changed(EXIST, 1, wire.HEADER_DIGEST), (Fatal.INVALID_HEADER_FIELD, 1)),
        (changed(EXIST, 2, 71), (Fatal.INVALID_HEADER_FIELD, 2)),
        (changed(EXIST, 4, 80), (Fatal.INVALID_HEADER_FIELD, 3)),
        (changed(EXIST, 4, 8), (Fatal.INVALID_HEADER_FIELD, 4)),
        (rig.initialisation(), (Fatal.SEQUENCE_ERROR, 0)),
        (rig.capsule(LONG_STORE, VALUE), (Fatal.DATA_LIMIT_EXCEEDED, 0)),
        (data_pdu(0, b"data", tag=7), (Fatal.INVALID_HEADER_FIELD, 10)),
        (data_pdu(4, b"data"), (Fatal.DATA_OUT_OF_RANGE, 0)),
        (data_pdu(0, VALUE + b"more"), (Fatal.DATA_OUT_OF_RANGE, 0)),
        (EXIST * 20, (Fatal.SEQUENCE_ERROR, 0)),
    ],
    ids=range(11),
)
def test_a_wrong_pdu_ends_only_its_connection(stream, error):
    io = amid_a_store()
    assert rig.fatal_error(io.feed(stream)) == error
    assert io.is_closed
    assert rig.connected(io.subsystem)[1].retrieve(b"k") == b"old"
    assert io.subsystem.counts["nvmeof_failed_connections"] == 1


def test_a_connection_begins_with_an_icreq_of_version_0():
    for stream, error in (EXIST, 2), (changed(rig.initialisation(), 8, 1), 6):
        fresh = rig.Wire(rig.subsystem_of(), initialises=False)
        assert rig.fatal_error(fresh.feed(stream))[0] == error


def test_a_wrong_header_digest_is_fatal():
    io = amid_a_store(3)
    stream = changed(data_pdu(0, VALUE, 3), 20, 1)
    assert rig.fatal_error(io.feed(stream))[0] == Fatal.HEADER_DIGEST_ERROR


def test_a_wrong_data_digest_fails_only_its_command():
    io = amid_a_store(3)
    inline = rig.capsule(kv_command(Kv.STORE, b"k", 3), b"new", digests=3)
    for stream in changed(data_pdu(0, VALUE, 3), 500, 255), changed(inline, 76, 0):
        [(_, fields, _)] = io.feed(stream)
        assert NvmeCompletion.parse(fields).status == Status.TRANSIENT_TRANSPORT_ERROR
        assert io.retrieve(b"k") == b"old"


def test_data_has_the_alignment_that_the_host_asks_for():
    admin = rig.Wire(rig.subsystem_of(), initialises=False)
    admin.feed(rig.initialisation(alignment=15))
    admin.run(*rig.connect())
    admin.run(rig.ENABLE)
    admin.feed(rig.capsule(NvmeCommand(Admin.IDENTIFY, dword10=1), nbytes=4096), reads=False)
    said = admin.read()
    assert (said[3], said[24:64], len(said)) == (64, bytes(40), 64 + 4096 + 24)


@pytest.mark.parametrize("how", ["stalls", "leaves"])
def test_a_host_that_stops_in_a_value_holds_up_nobody(how):
    io = amid_a_store()
    io.feed(data_pdu(0, VALUE)[:50_000])
    _, other = rig.connected(subsystem := io.subsystem)
    assert other.retrieve(b"k") == b"old"
    subsystem.now += limits.STALL_NS
    assert not io.tick()
    subsystem.now += 1
    io.tick() if how == "stalls" else io.leave()
    assert (io.is_closed, other.tick(), other.retrieve(b"k")) == (True, False, b"old")
    assert subsystem.controllers[1].record.buffer_bytes == 0


def test_a_host_that_takes_no_answers_gets_a_limited_number_of_buffers():
    _, io = rig.connected(subsystem := rig.subsystem_of())
    io.run(kv_command(Kv.STORE, b"k", 1), b"v")
    [key] = subsystem.blocks.blocks
    subsystem.blocks.blocks[key] = bytes(16 << 20)
    io.feed(rig.capsule(kv_command(Kv.RETRIEVE, b"k", 16 << 20), nbytes=16 << 20) * 5, reads=False)
    assert subsystem.controllers[1].record.buffer_bytes == limits.CONTROLLER_BUFFER_BYTES
    subsystem.now += limits.STALL_NS + 1
    assert io.tick()
    assert subsystem.controllers[1].record.buffer_bytes == 0


def test_a_missed_keep_alive_ends_the_controller():
    admin, io = rig.connected(subsystem := rig.subsystem_of(), keep_alive_ms=5000)
    store = kv_command(Kv.STORE, b"k")
    for queue, command in (admin, NvmeCommand(Admin.KEEP_ALIVE)), (io, store):
        subsystem.now += 5 * 10**9
        admin.tick()
        assert queue.run(command)[0] == 0
    subsystem.now += 7 * 10**9
    admin.tick()
    assert (admin.is_closed, io.is_closed, subsystem.controllers) == (True, True, {})


def test_commands_before_connect_and_enabling_are_out_of_sequence():
    admin, io = rig.Wire(subsystem := rig.subsystem_of()), rig.Wire(subsystem)
    assert admin.run(rig.ENABLE)[0] == Status.SEQUENCE_ERROR
    assert admin.run(*rig.connect())[:2] == (0, 1)
    for queue, command in (admin, (NvmeCommand(Admin.KEEP_ALIVE),)), (io, rig.connect(1, 1)):
        assert queue.run(*command)[0] == Status.SEQUENCE_ERROR
    assert admin.run(*rig.connect())[0] == Status.SEQUENCE_ERROR


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"entries": limits.MAX_QUEUE_ENTRIES + 1}, 44),
        ({"host": "no name"}, 1 << 16 | 512),
        ({"controller": 1}, 1 << 16 | 16),
        ({"number": 2, "controller": 9}, 1 << 16 | 16),
        ({"number": 2, "controller": 1, "host": "nqn.other"}, 1 << 16 | 16),
        ({"number": limits.MAX_IO_QUEUES + 1, "controller": 1}, 42),
    ],
)
def test_a_refused_connect_names_its_wrong_field(arguments, field):
    rig.connected(subsystem := rig.subsystem_of())
    refusal = rig.Wire(subsystem).run(*rig.connect(**arguments))
    assert refusal[:2] == (Status.INVALID_PARAMETERS, field)


def test_idle_discovery_controllers_keep_no_host_out():
    command, _ = rig.connect()
    data = wire.CONNECT_DATA.pack(
        b"", wire.NEW_CONTROLLER, DISCOVERY_NQN.encode(), b"nqn.2026-12.a:b"
    )
    subsystem = rig.subsystem_of()
    idle = [rig.Wire(subsystem) for _ in range(limits.MAX_CONTROLLERS)]
    statuses = [each.run(command, data)[0] for each in idle]
    assert statuses.count(0) == limits.MAX_DISCOVERY_CONTROLLERS
    admin, _ = rig.connected(subsystem)
    subsystem.now += (limits.DISCOVERY_IDLE_MS + 2000) * 10**6
    for each in admin, *idle:
        each.tick()
    assert [each.discovers for each in subsystem.controllers.values()] == [False]


@pytest.mark.slow
def test_controllers_beyond_the_limit_are_refused():
    subsystem = rig.subsystem_of()
    statuses = [rig.Wire(subsystem).run(*rig.connect())[0] for _ in range(65)]
    assert statuses == [0] * limits.MAX_CONTROLLERS + [Status.CONTROLLER_BUSY]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "data", "nbytes", "status"),
    [
        (NvmeCommand(0x81, nsid=1), b"", 0, Status.INVALID_OPCODE),
        (kv_command(Kv.EXIST, b"k", nsid=2), b"", 0, Status.INVALID_NAMESPACE),
        (kv_command(Kv.EXIST, b"k")._replace(flags=0), b"", 0, Status.INVALID_FIELD),
        (kv_command(Kv.STORE, b"k", 5), b"four", 0, Status.SGL_LENGTH_INVALID),
        (kv_command(Kv.STORE, b"k", 4)._replace(address=8), b"four", 0, Status.SGL_OFFSET_INVALID),
        (kv_command(Kv.STORE, b"k", 4, 3 << 8), b"four", 0, Status.INVALID_FIELD),
        (kv_command(Kv.RETRIEVE, b"k", 4), b"four", 0, Status.SGL_TYPE_INVALID),
        (kv_command(Kv.RETRIEVE, b"k", 9), b"", 8, Status.SGL_LENGTH_INVALID),
        (
            kv_command(Kv.STORE, b"k", 4)._replace(address=1 << 63),
            b"four",
            0,
            Status.SGL_OFFSET_INVALID,
        ),
        (kv_command(Kv.STORE, b"k", 2 << 20), b"", 2 << 20, Status.INVALID_VALUE_SIZE),
        (kv_command(Kv.EXIST, b""), b"", 0, Status.INVALID_KEY_SIZE),
        (kv_command(Kv.EXIST, bytes(17)), b"", 0, Status.INVALID_KEY_SIZE),
        (kv_command(Kv.EXIST, b"k", nsid=0xFFFF_FFFF), b"", 0, Status.INVALID_NAMESPACE),
        (kv_command(Kv.LIST, b"k", 3), b"", 3, Status.INVALID_FIELD),
    ],
)
@pytest.mark.parametrize("has_session", [False, True])
def test_a_wrong_command_gets_its_status(command, data, nbytes, status, has_session):
    _, io = rig.connected(rig.subsystem_of())
    io.feed(EXIST * has_session)
    assert (io.run(command, data, nbytes)[0], io.is_closed) == (status, False)


def test_a_feature_lets_the_delete_of_a_missing_key_succeed():
    admin, io = rig.connected(rig.subsystem_of())
    assert io.run(kv_command(Kv.DELETE, b"k"))[0] == Status.KEY_DOES_NOT_EXIST
    assert admin.run(NvmeCommand(Admin.SET_FEATURES, nsid=1, dword10=0x20))[0] == 0
    assert io.run(kv_command(Kv.DELETE, b"k"))[0] == 0
