"""A READ gets the bytes of its own STORE, whatever earlier commands have pushed for its address."""

import zlib
from contextlib import closing
from dataclasses import dataclass
from random import Random

import numpy as np
import pytest

from kvlane.capsule import DESCRIPTOR, Opcode, emit_command
from kvlane.limits import KEY_BYTES, MAX_TCP_FRAME_BYTES, MAX_TCP_PUSHES
from kvlane.transport.verbs.backends import open_device
from kvlane.transport.verbs.enums import SendFlags, WcOpcode, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC, new_records
from tests.support.rdma.tcp_peer import exhaust_buffers, lent_buffers
from tests.support.rdma.verbs_backends import ALL_ACCESS

DEPTH = MAX_TCP_PUSHES + 4
CAPSULE_BYTES = 1024
ROW_BYTES = MAX_TCP_FRAME_BYTES + 4096
"""Each command in flight has a row of the host's memory, which later commands use again."""


class End:
    """A queue pair, with buffers to receive into, buffers to send from, and rows for blocks."""

    def __init__(self, device, **options):
        self.device = device
        self.cq = device.create_cq(1)
        self.qp = device.create_qp(self.cq, QpOptions(**options))
        memory = device.alloc(DEPTH * (2 * CAPSULE_BYTES + ROW_BYTES))
        self.region = device.register(memory, ALL_ACCESS)
        parts = np.split(memory.reshape(DEPTH, -1), [CAPSULE_BYTES, 2 * CAPSULE_BYTES], axis=1)
        self.receives, self.sends, self.rows = parts
        self.arrivals = []
        self.open_sends = 0
        for buffer in range(DEPTH):
            self.post_receive(buffer)

    def _request(self, dtype, memory, **fields):
        request = new_records(dtype, 1)
        place = {"local_addr": memory.ctypes.data, "length": len(memory), "lkey": self.region.lkey}
        for name, value in (place | fields).items():
            request[name] = value
        return request

    def post_receive(self, buffer):
        self.qp.post_recv(self._request(RECV_WR, self.receives[buffer], wr_id=buffer))

    def post(self, opcode, memory, **fields):
        fields |= {"opcode": opcode, "send_flags": SendFlags.SIGNALED}
        self.qp.post_send(self._request(SEND_WR, memory, **fields))
        self.open_sends += 1

    def settle(self):
        while self.device.progress():
            pass
        out = new_records(WC, 256)
        for completion in out[: self.cq.poll(out)]:
            assert completion.status == 0
            if completion.opcode == WcOpcode.RECV:
                self.arrivals.append(int(completion.wr_id))
            else:
                self.open_sends -= 1


@dataclass
class Store:
    row: int
    blocks: list
    """The offset in the row, and the bytes, of each block."""
    buffer: int
    """The agent's receive buffer."""


class Session:
    """A host and an agent, of which the test plays all but the devices."""

    def __init__(self, device, rng, protected):
        self.rng = rng
        self.host = End(device, sends_commands=True, protected=protected)
        self.agent = End(device, serves_commands=True, protected=protected)
        self.host.qp.connect(self.agent.qp.endpoint)
        self.agent.qp.connect(self.host.qp.endpoint)
        self.stores = []

    def store(self):
        rng, host = self.rng, self.host
        row = min(set(range(DEPTH)) - {store.row for store in self.stores})
        lengths = rng.choice(([100], [64] * 3, [1, 999, 7], [ROW_BYTES - 4096], [ROW_BYTES - 4095]))
        offsets = np.cumsum([0, *(length + rng.choice((0, 8)) for length in lengths[:-1])]).tolist()
        blocks = list(zip(offsets, map(rng.randbytes, lengths), strict=True))
        for offset, data in blocks:
            host.rows[row, offset : offset + len(data)] = np.frombuffer(data, np.uint8)
        descriptors = np.zeros(len(blocks), DESCRIPTOR)
        descriptors["addr"] = np.add(offsets, host.rows[row].ctypes.data)
        descriptors["rkey"], descriptors["length"] = host.region.rkey, lengths
        keys = np.zeros((len(blocks), KEY_BYTES), np.uint8)
        nbytes = emit_command(
            host.sends[row],
            opcode=Opcode.STORE,
            command_id=1,
            session=1,
            keys=keys,
            descriptors=descriptors,
        )
        host.post(WrOpcode.SEND, host.sends[row, :nbytes])
        self.agent.settle()
        self.stores.append(Store(row, blocks, self.agent.arrivals.pop()))

    def read(self):
        """READ some blocks of a STORE, each in two parts; return whether all stayed local."""
        rng, agent = self.rng, self.agent
        store = rng.choice(self.stores)
        blocks = rng.sample(store.blocks, rng.randint(1, len(store.blocks)))
        sums = np.zeros(len(blocks), np.uint32)
        asked = int(self.host.qp.record["received"])
        agent.rows[0] = 0
        for index, (offset, data) in enumerate(blocks):
            cut = offset + rng.choice((0, rng.randint(0, len(data))))
            for start, end in (offset, cut), (cut, offset + len(data)):
                agent.post(
                    WrOpcode.RDMA_READ,
                    agent.rows[0, start:end],
                    remote_addr=self.host.rows[store.row].ctypes.data + start,
                    rkey=self.host.region.rkey,
                    imm=agent.receives[store.buffer].ctypes.data,
                    sum_addr=sums[index:].ctypes.data,
                )
        agent.settle()
        assert agent.open_sends == 0
        for (offset, data), found in zip(blocks, sums, strict=True):
            assert agent.rows[0, offset : offset + len(data)].tobytes() == data
            assert found == zlib.crc32(data)
        return self.host.qp.record["received"] == asked

    def answer(self):
        store = self.stores.pop(self.rng.randrange(len(self.stores)))
        self.agent.post_receive(store.buffer)
        self.agent.post(WrOpcode.SEND, self.agent.sends[0, :64])
        self.host.settle()
        self.host.post_receive(self.host.arrivals.pop())


def play(session, most):
    """Return for each set of READs whether a push has served it."""
    outcomes = set()
    for _ in range(120):
        step = session.rng.choice(("store", "store", "read", "answer"))
        if not session.stores or (step == "store" and len(session.stores) < most):
            session.store()
        elif step == "answer":
            session.answer()
        else:
            outcomes.add(bool(session.read()))
    while session.stores:
        session.answer()
    assert session.host.open_sends == 0
    return outcomes


@pytest.mark.parametrize("protected", [False, True])
@pytest.mark.parametrize("most", [1, 3, DEPTH])
def test_no_push_serves_another_command(protected, most):
    with closing(open_device("tcp", {})) as device:
        assert play(Session(device, Random(most), protected), most) == {True, False}
        assert lent_buffers(device) == 0


@pytest.mark.parametrize("protected", [False, True])
def test_a_device_without_free_buffers_reads_from_the_host(protected):
    with closing(open_device("tcp", {})) as device:
        exhaust_buffers(device)
        assert play(Session(device, Random(1), protected), 3) == {False}
