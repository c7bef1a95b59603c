"""The NVMe target's cores without sockets, over a dictionary of blocks and a clock that is set."""

import struct
from random import Random

from dpu_agent.config.nvmeof import DEFAULT_NQN, NvmeofConfig, parse_port
from dpu_agent.features.nvmeof import wire
from dpu_agent.features.nvmeof.subsystem import Subsystem
from dpu_agent.features.nvmeof.tasks import Promise
from dpu_agent.features.nvmeof.tcp import TcpLink, digest_of
from dpu_agent.features.nvmeof.values import AgentFacts
from dpu_agent.features.nvmeof.wire import Fabrics, Kv, Pdu, Property
from kvlane.capsule import CommandFlags, KeyStatus, Opcode
from kvlane_tools.nvme_host.host import HOST_NQN, fabrics, kv_command
from kvlane_tools.nvme_host.transports import NvmeCompletion

ADDRESS = "tcp://127.0.0.1:4420"


class Blocks:
    """An agent's side and its sessions. It stops after ``capsules_left``, as in a crash."""

    def __init__(self):
        self.blocks, self.sessions, self.capsules_left = {}, 0, 1 << 60
        self.refusals, self._rng = [], Random(0)

    def is_draining(self):
        return False

    def random_bytes(self, count):
        return self._rng.randbytes(count)

    async def open_session(self, host, namespace, on_end):
        self.sessions += 1
        return self

    def close_session(self, session):
        self.sessions -= 1

    async def list_keys(self, values, first, most):
        return []

    def note_refusal(self, host, reason):
        self.refusals.append(reason)

    async def _count(self):
        self.capsules_left -= 1
        if self.capsules_left < 0:
            await Promise()

    async def ask(self, opcode, keys):
        await self._count()
        take = self.blocks.pop if opcode == Opcode.DELETE else self.blocks.get
        return bytes(KeyStatus.OK if take(key, None) else KeyStatus.NOT_FOUND for key in keys)

    async def move(self, opcode, key, buffer, nbytes, flags=0):
        await self._count()
        if (block := self.blocks.get(key)) is None:
            if opcode == Opcode.STORE:
                self.blocks[key] = bytes(buffer.view[:nbytes])
            return KeyStatus.OK if opcode == Opcode.STORE else KeyStatus.NOT_FOUND, 0
        if opcode == Opcode.STORE:
            return KeyStatus.EXISTS, 0
        if len(block) > nbytes and not flags & CommandFlags.PART:
            return KeyStatus.BAD_LENGTH, len(block)
        buffer.view[: min(nbytes, len(block))] = block[:nbytes]
        return KeyStatus.OK, len(block)


def subsystem_of(blocks=None, keys=None, **facts):
    config = NvmeofConfig(listen=(ADDRESS,))
    return Subsystem(config, AgentFacts(1 << 30, 1 << 20, **facts), keys or {}, blocks or Blocks())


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
        self.link = TcpLink(subsystem, parse_port(ADDRESS))
        if initialises:
            assert self.feed(initialisation(digests))[0][0] == Pdu.IC_RESPONSE

    def feed(self, data, piece=1 << 30, *, reads=True):
        """Give the target bytes, in pieces; return the type, fields and data of its PDUs."""
        while data and not self.link.is_closed:
            space = self.link.space()
            count = min(len(space), len(data), piece)
            space[:count], data = data[:count], data[count:]
            self.link.received(count)
            self.subsystem.tasks.run()
        said = b""
        while reads and (parts := b"".join(self.link.unsent())):
            said += parts
            self.link.sent(len(parts))
            self.subsystem.tasks.run()
        return parse_pdus(said)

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
    return struct.unpack_from("<HI", pdus[-1][1])
