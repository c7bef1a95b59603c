"""The NVMe target in one thread, with socket pairs, a dictionary of blocks and a set clock."""

import ctypes
import socket
import struct
from contextlib import suppress
from random import Random

import numpy as np

from dpu_agent.config.nvmeof import DEFAULT_NQN, NvmeofConfig, parse_port
from dpu_agent.data.arena import plain_arena
from dpu_agent.nvmeof import wire
from dpu_agent.nvmeof.bridge import Bridges
from dpu_agent.nvmeof.link import Links
from dpu_agent.nvmeof.namespace_values import AgentFacts
from dpu_agent.nvmeof.queues import QueueState
from dpu_agent.nvmeof.sessions import Sessions
from dpu_agent.nvmeof.subsystem import Subsystem
from dpu_agent.nvmeof.tcp import TcpLink, digest_of
from dpu_agent.nvmeof.wire import Fabrics, Kv, Pdu, Property
from kvlane.base.system.peers import Peer
from kvlane.capsule import CommandFlags, KeyStatus, Opcode
from kvlane.kernels.native.calls import PROTOTYPE
from kvlane.transport.verbs.enums import WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC, new_records
from kvlane_tools.nvme_host.host import HOST_NQN, fabrics, kv_command
from kvlane_tools.nvme_host.transports import NvmeCompletion

ADDRESS = "tcp://127.0.0.1:4420"
CREDITS = 4
_CAPSULE_BYTES = 256


class Blocks:
    """The blocks behind a target. It answers no capsule after ``capsules_left``, as in a crash."""

    def __init__(self):
        self.blocks, self.sessions, self.capsules_left = {}, 0, 1 << 60
        self.refusals, self.stamps = [], {}
        self.faults = {}
        """The status of the whole command and of its keys, by opcode."""

    def answer(self, capsule):
        """Return a capsule's response."""
        opcode, flags, number, count = struct.unpack_from("<5xBHI2xH", capsule)
        keys = [capsule[64 + 32 * at :][:32] for at in range(count)]
        status, of_keys = self.faults.get(opcode, (0, None))
        if status or of_keys:
            results = bytes([of_keys or 0] * count)
        elif opcode in (Opcode.EXIST, Opcode.DELETE):
            take = self.blocks.pop if opcode == Opcode.DELETE else self.blocks.get
            results = bytes(
                KeyStatus.OK if take(key, None) else KeyStatus.NOT_FOUND for key in keys
            )
        else:
            buffer = struct.unpack_from("<Q4xI", capsule, 96)
            results = struct.pack("<II", *self._move(opcode, keys[0], *buffer, flags))
        header = struct.pack("<6xHI52x", status, number)
        return header + results.ljust(8, b"\0") + self._stamp_among(keys)

    def _stamp_among(self, keys):
        stamps = (self.stamps.get(key, 0) for key in keys if key in self.blocks)
        return struct.pack("<q", next(stamps, -1))

    def _move(self, opcode, key, address, nbytes, flags):
        if (block := self.blocks.get(key)) is None:
            if opcode == Opcode.STORE:
                self.blocks[key] = ctypes.string_at(address, nbytes)
            return KeyStatus.OK if opcode == Opcode.STORE else KeyStatus.NOT_FOUND, 0
        if opcode == Opcode.STORE:
            return KeyStatus.EXISTS, 0
        if len(block) > nbytes and not flags & CommandFlags.PART:
            return KeyStatus.BAD_LENGTH, len(block)
        ctypes.memmove(address, block, min(nbytes, len(block)))
        return KeyStatus.OK, min(nbytes, len(block))


class Target(Subsystem):
    """A subsystem with two lanes. It is also the agent's side, and serves the lanes' capsules."""

    def __init__(self, blocks, keys, facts):
        config = NvmeofConfig(listen=(ADDRESS,))
        super().__init__(config, facts, keys, self)
        self.blocks, self._rng, self.streams = blocks, Random(0), []
        self.bridges = bridges = Bridges(plain_arena(4096), 2, config, facts)
        self.links, self._sessions = Links(self, bridges), Sessions(bridges)
        self.python_steps, self.unanswered, self._receives = 0, [], []
        bridges.record.step, bridges.record.python_at = bridges.callbacks.add(self._step), 1 << 62
        for bridge in bridges.each:
            bridge.create_cq(256)
        _OPEN.add(self)

    def close(self):
        for stream in self.streams:
            stream.close()
        self.bridges.close()

    def _step(self, now, *_):
        self.python_steps += 1
        return int(self.links.step(now))

    def settle(self):
        """Run the lanes until nothing moves."""
        completions, has_worked = new_records(WC, 64), True
        while has_worked:
            has_worked = False
            for bridge in self.bridges.each:
                worked = PROTOTYPE(bridge.calls.progress)(bridge.address, self.now, 0, 0)
                assert worked >= 0, repr(bridge.take_fault())
                self.unanswered += completions["wr_id"][: bridge.poll(completions)].tolist()
                has_worked |= bool(worked)
            while self.unanswered and self.blocks.capsules_left > 0:
                self.blocks.capsules_left -= 1
                self._serve(self.unanswered.pop(0))
                has_worked = True
            has_worked |= any(bridge.record.has_news for bridge in self.bridges.each)

    def _serve(self, work_id):
        pair, memory, receive = self._receives[work_id]
        if pair.record.is_open:
            response = np.frombuffer(self.blocks.answer(memory.tobytes()), np.uint8)
            send = new_records(SEND_WR, 1)
            send.opcode, send.local_addr = WrOpcode.SEND, response.ctypes.data
            pair.post_recv(receive)
            pair.post_send(send)

    def is_draining(self):
        return False

    def random_bytes(self, count):
        return self._rng.randbytes(count)

    async def open_session(self, host, values, on_end):
        self.session = session = self._sessions.prepare()
        for bridge in self.bridges.each:
            pair = bridge.create_qp(bridge, QpOptions(max_recv_wr=CREDITS))
            for memory in np.zeros((CREDITS, _CAPSULE_BYTES), np.uint8):
                fields = len(self._receives), memory.ctypes.data, len(memory), 0
                receive = np.array([fields], RECV_WR)
                self._receives.append((pair, memory, receive))
                pair.post_recv(receive)
            pair.connect(session.peer)
        self._sessions.end_opening(session)
        self._sessions.watch(session, on_end)
        session.begin(1, CREDITS, values)
        self.blocks.sessions += 1
        return session

    def close_session(self, session):
        self.blocks.sessions -= 1

    async def list_keys(self, values, first, most):
        return []

    def on_loop(self, work):
        return work

    async def set_up(self, make):
        return make()

    def admit(self, peer):
        pass

    def note_refusal(self, host, reason):
        self.blocks.refusals.append(reason)


_OPEN = set()


def close_all():
    """Close the descriptors of the targets that were made so far."""
    while _OPEN:
        _OPEN.pop().close()


def subsystem_of(blocks=None, keys=None, **facts):
    return Target(blocks or Blocks(), keys or {}, AgentFacts(1 << 30, 1 << 20, **facts))


def pdu(kind, fields, data=b"", digests=0):
    """A host's PDU."""
    length, extra = 8 + len(fields), 4 * bool(digests)
    offset, total = (length + extra) * bool(data), length + extra + len(data) + extra * bool(data)
    header = wire.PDU_HEADER.pack(kind, digests if data else digests & 1, length, offset, total)
    parts = [header + fields, data] if data else [header + fields]
    return b"".join(part + digest_of(part) * bool(digests) for part in parts)


def initialisation(digests=0, alignment=0):
    return pdu(Pdu.IC_REQUEST, wire.IC_FIELDS.pack(0, alignment, digests, 0))


def capsule(command, data=b"", nbytes=0, digests=0):
    """A command with its data, or with a buffer of ``nbytes`` behind the transport."""
    descriptor = wire.IN_CAPSULE << 56 | len(data) if data else wire.BY_TRANSPORT << 56 | nbytes
    return pdu(
        Pdu.COMMAND, wire.COMMAND.pack(*command._replace(descriptor=descriptor)), data, digests
    )


def connect(number=0, controller=wire.NEW_CONTROLLER, keep_alive_ms=0, host=HOST_NQN, entries=8):
    data = wire.CONNECT_DATA.pack(b"", controller, DEFAULT_NQN.encode(), host.encode())
    return fabrics(Fabrics.CONNECT, number << 16, entries - 1, keep_alive_ms), data


ENABLE = fabrics(Fabrics.PROPERTY_SET, 0, Property.CONFIGURATION, 1)


class Wire:
    """One connection to a subsystem."""

    def __init__(self, subsystem, digests=0, *, initialises=True):
        self.subsystem, self.digests = subsystem, digests
        self.stream, theirs = pair = socket.socketpair()
        subsystem.streams += pair
        for each in pair:
            each.setblocking(False)
        self.link = TcpLink(subsystem.links, parse_port(ADDRESS), Peer(), theirs)
        self.link.start()
        if initialises:
            assert self.feed(initialisation(digests))[0][0] == Pdu.IC_RESPONSE

    @property
    def is_closed(self):
        return self.link.queue.state is QueueState.CLOSED

    def feed(self, data, piece=1 << 30, *, reads=True):
        """Give the target bytes, in pieces; return the type, fields and data of its PDUs."""
        while data and not self.is_closed:
            data = data[self.stream.send(data[:piece]) :]
            self.subsystem.settle()
        return parse_pdus(self.read()) if reads else []

    def read(self):
        """Return all bytes that the target has to send."""
        said = b""
        self.subsystem.settle()
        with suppress(BlockingIOError):
            while part := self.stream.recv(1 << 20):
                said += part
                self.subsystem.settle()
        return said

    def tick(self):
        """Check the deadlines; return whether the target has closed the socket."""
        self.link.tick()
        self.subsystem.settle()
        return self.link.address not in self.subsystem.links.each

    def leave(self):
        self.stream.close()
        self.subsystem.settle()

    def run(self, command, data=b"", nbytes=0):
        """Return a command's status, result and data."""
        *before, (kind, fields, _) = self.feed(capsule(command, data, nbytes, self.digests))
        assert kind == Pdu.RESPONSE
        return *NvmeCompletion.parse(fields)[1:], b"".join(each[2] for each in before)

    def retrieve(self, key):
        status, _, value = self.run(kv_command(Kv.RETRIEVE, key, 1 << 20), nbytes=1 << 20)
        return None if status else value


def parse_pdus(said):
    found = []
    while said:
        kind, flags, length, offset, total = wire.PDU_HEADER.unpack_from(said)
        assert length <= total <= len(said), "the target has sent half a PDU"
        data = said[offset : total - 2 * (flags & 2)] if offset else b""
        assert not flags & 1 or said[length : length + 4] == digest_of(said[:length])
        assert not flags & 2 or said[total - 4 : total] == digest_of(data)
        found.append((kind, said[8:length], data))
        said = said[total:]
    return found


def connected(subsystem, digests=0, keep_alive_ms=0):
    """The admin queue and one I/O queue of a new controller."""
    admin, io = Wire(subsystem, digests), Wire(subsystem, digests)
    status, controller, _ = admin.run(*connect(keep_alive_ms=keep_alive_ms))
    assert (status, admin.run(ENABLE)[0], io.run(*connect(1, controller))[0]) == (0, 0, 0)
    return admin, io


def fatal_error(pdus):
    """The status and information of the last PDU, which is a termination."""
    assert pdus[-1][0] == Pdu.TERMINATION
    return struct.unpack("<HI10x", pdus[-1][1])
