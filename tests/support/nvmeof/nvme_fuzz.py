"""Streams of a host that are almost right, and the checks of a target that has taken one."""

from random import Random

from dpu_agent.nvmeof import authentication as chap
from dpu_agent.nvmeof import limits, wire
from dpu_agent.nvmeof.wire import Admin, Fabrics, Kv, NvmeCommand, Pdu
from kvlane_tools.nvme_host.host import HOST_NQN, fabrics, kv_command
from tests.support.nvmeof import nvme_rig as rig
from tests.support.nvmeof.nvme import chap_key

_NUMBERS = (0, 1, 2, 4, 5, 8, 0x1C, 0x20, 0x70, 4096, 9000, 1 << 24, 0x3FF_0002, 0xFFFF_FFFF)
WITNESS = b"a witness's key!"


def _some_pdu(rng, opcodes, digests):
    def number():
        return rng.choice(_NUMBERS)

    if (draw := rng.random()) < 0.15:
        data = rng.randbytes(rng.choice((4, 4096, 9000)))
        fields = wire.DATA_FIELDS.pack(0, rng.randrange(3), rng.choice((0, 4096)), len(data))
        return rig.pdu(Pdu.HOST_DATA, fields, data, digests)
    data = rng.randbytes(rng.choice((0, 0, 4, 72, 4096)))
    if draw < 0.35:
        data = rng.choice((chap.NEGOTIATE, chap.REPLY, chap.SUCCESS2)) + bytes(5) + b"\1\1" + data
        command = fabrics(rng.choice(list(Fabrics)), wire.CHAP_PROTOCOL, len(data))
        data = rng.choice((data, b""))
    elif opcodes is Kv:
        key, nbytes = rng.randbytes(rng.choice((0, 1, 1, 1, 17))), len(data) or number()
        command = kv_command(rng.choice(list(Kv)), key, nbytes, rng.randrange(4) << 8)
    else:
        command = NvmeCommand(rng.choice(list(Admin)), nsid=number(), dword10=number())
        command = command._replace(dword11=number(), dword12=rng.choice((0, number())))
    return rig.capsule(command, data, rng.choice((9000, number())), digests)


def damaged_stream(rng, opcodes, digests):
    """Some PDUs for a connected queue, with a few changed bytes, and perhaps cut short."""
    pdus = [bytearray(_some_pdu(rng, opcodes, digests)) for _ in range(rng.randint(1, 12))]
    for _ in range(rng.choice((0, 0, 1, 3))):
        pdu = rng.choice(pdus)
        pdu[rng.randrange(min(len(pdu), rng.choice((8, 72))))] = rng.randrange(256)
    stream = b"".join(pdus)
    return stream[: rng.choice((len(stream), rng.randrange(len(stream))))]


def fuzz_cores(seed):
    """Give a target damaged streams in each state; it must serve on, and keep nothing of them."""
    rng, blocks = Random(seed), rig.Blocks()
    subsystem = rig.subsystem_of(blocks)
    admin, witness = rig.connected(subsystem)
    assert witness.run(kv_command(Kv.STORE, WITNESS, 5), b"value")[0] == 0
    digests = rng.choice((0, 0, 3))
    wires = [*rig.connected(subsystem, digests), rig.Wire(subsystem, digests)]
    subsystem.keys = {HOST_NQN: chap.ChapKey.parse(HOST_NQN, chap_key(0))}
    wires += rig.Wire(subsystem, digests), rig.Wire(subsystem, initialises=False)
    wires[3].run(*rig.connect())
    controller = subsystem.controllers[2]
    for number in rng.sample(range(len(wires)), len(wires)):
        stream = damaged_stream(rng, Kv if number == 1 else Admin, digests)
        wires[number].feed(stream, rng.choice((7, 1000, 1 << 20)))
    assert witness.retrieve(WITNESS) == b"value"
    for each in (*wires, admin):
        each.leave()
    assert (subsystem.controllers, blocks.sessions) == ({}, 0)
    assert list(subsystem.links.each.values()) == [witness.link]
    assert controller.record.buffer_bytes == 0
    assert controller.allowance.left == limits.CONTROLLER_BUFFER_BYTES
    rig.close_all()
