"""A node that answers early, twice or too briefly leaks no pin and makes no count negative."""

from __future__ import annotations

import struct
from contextlib import contextmanager

import numpy as np
import pytest

from dpu_agent.cluster.fetching.sender import Sender
from dpu_agent.cluster.protocol.limits import NEVER
from dpu_agent.config import StoreConfig
from dpu_agent.core.open_tiers import open_blocks
from dpu_agent.data.remote.wants import FIRST_WANT_ID, WANT_MAGIC, WantBoard
from kvlane.capsule import KEY_RESULT, CommandStatus, KeyStatus, Opcode, emit_response
from kvlane.transport.verbs.enums import WrOpcode
from kvlane.transport.verbs.records import RECV_WR, WC, new_records
from tests.support.agent.capsule_host import BLOCK_BYTES, CapsuleHost, ServerRig, key_array
from tests.support.rdma.udp_ends import UdpEnd, udp_ends
from tests.support.waiting import wait_until

KEYS = key_array(1, 2, 3)
OK, NOT_FOUND = KeyStatus.OK, KeyStatus.NOT_FOUND
HOLDER_BOOT, SECOND = 5, 10**9


class Fetcher:
    """A node that fetches from a real sender, which has the blocks of ``KEYS``."""

    def __init__(self, device, holder: UdpEnd) -> None:
        (blocks,) = open_blocks([holder.device], StoreConfig(4 * 4096, 4096, "lru"), 1)
        self.store, self.sender = blocks.store, Sender(holder.device, blocks)
        self.store.publish(self.store.reserve(KEYS, np.full(3, 4096))[0], np.zeros(3, "u4"), 0)
        self._end, self._holder, self._sent = UdpEnd(device, False, timer=14), holder, 0
        self.closed: list[int] = []
        self.reports: list[list[int] | None] = []
        self.sender.watch_closings(self.closed.append)
        queues = self.sender.new_queues()
        self._end.qp.connect(queues.qp.endpoint)
        queues.qp.connect(self._end.qp.endpoint)
        self.sender.open(1, queues, 7)
        receive = new_records(RECV_WR, 1)
        receive.local_addr, receive.lkey = self._end.region.addr, self._end.region.lkey
        receive.length = 4096
        self._end.qp.post_recv(receive)

    def fetch(self, way: str) -> None:
        """Have the sender pin the blocks, and await its STORE."""
        if way == "want":
            self._send(struct.pack("<IHH", WANT_MAGIC, 0, len(KEYS)) + KEYS.tobytes())
        else:
            slots = self.store.pin(KEYS, 0)

            def done(statuses) -> None:
                self.store.unpin(slots, self.store.generations(slots))
                self.reports.append(None if statuses is None else statuses.tolist())

            self.sender.store(1, KEYS, slots, done)
        self.drive_until(lambda: self._end.cq.poll(new_records(WC, 1)))
        assert self.store.stats().pinned == len(KEYS)

    def answer(self, way: str, opcode: Opcode = Opcode.STORE, count: int = len(KEYS)) -> None:
        results = np.zeros(count, KEY_RESULT if opcode is Opcode.STORE else np.uint8)
        names = {"command_id": FIRST_WANT_ID * (way == "want"), "session": 7, "boot_id": bytes(16)}
        out = np.zeros(4096, np.uint8)
        nbytes = emit_response(
            out, opcode=opcode, status=CommandStatus.OK, results=results, **names
        )
        self._send(out[:nbytes].tobytes())

    def drive_until(self, is_over) -> None:
        def step() -> bool:
            self._end.device.progress()
            self.sender.run(0, 1_000_000, -1)
            return bool(is_over())

        wait_until(step)

    def _send(self, message: bytes) -> None:
        self._sent += 4096
        self._end.memory[self._sent :][: len(message)] = np.frombuffer(message, np.uint8)
        place = {"local_addr": self._end.region.addr + self._sent, "send_flags": 0}
        self._end.post(self._holder, len(message), opcode=WrOpcode.SEND, **place)


@contextmanager
def fetcher():
    with udp_ends(protected=False) as (peer, holder):
        yield (node := Fetcher(peer.device, holder))
        assert (node.store.stats().pinned, node.sender.has_wants_before(NEVER)) == (0, False)


WAYS = pytest.mark.parametrize("way", ["search", pytest.param("want", marks=pytest.mark.slow)])


@WAYS
@pytest.mark.parametrize(
    ("opcode", "count"),
    [(Opcode.STORE, 0), (Opcode.STORE, 1), (Opcode.STORE, 2), (Opcode.EXIST, 3), (Opcode.MATCH, 0)],
)
def test_a_brief_response_ends_the_session_and_its_pins(way, opcode, count):
    with fetcher() as node:
        node.fetch(way)
        node.answer(way, opcode, count)
        node.drive_until(lambda: node.closed or node.reports)
    assert (node.closed, node.reports) == ([1], [None] * (way == "search"))
    assert node.sender.wanted_blocks == 0


@WAYS
def test_a_second_response_ends_the_session_and_counts_nothing(way):
    with fetcher() as node:
        node.fetch(way)
        others = node.store.pin(KEYS, 0)  # a second unpin would take these
        node.answer(way)
        node.answer(way)
        node.drive_until(lambda: node.closed)
        assert node.store.stats().pinned == len(KEYS)
        node.store.unpin(others, node.store.generations(others))
    assert node.reports == [[OK] * 3] * (way == "search")
    assert node.sender.wanted_blocks == 3 * (way == "want")


@WAYS
def test_a_response_before_any_command_ends_the_session(way):
    with fetcher() as node:
        node.answer(way)
        node.drive_until(lambda: node.closed)
    assert node.sender.wanted_blocks == 0


class Holder(CapsuleHost):
    """A node whose blocks a real lane wants for a host's RETRIEVE of ``KEYS``."""

    def __init__(self, rig: ServerRig) -> None:
        super().__init__(rig.fabric.devices[1])
        self._rig, self.board, self._deferred = rig, WantBoard(8), []
        for name in ("round_bytes", "stall_ns", "patience_ns"):
            self.board.record[name] = SECOND
        rig.server.join(self.board, -1)
        rig.server.defer_to(self._deferred.append)
        queues = rig.server.connect(self.qp.endpoint, 8, protects=False, carries_wants=True)
        self.attach(rig.server.open(9, self.qp.endpoint, [self.remote_region], 8, queues=queues), 9)
        rig.server.open_route(9, HOLDER_BOOT)

    def be_asked(self) -> None:
        host = self._rig.hosts[0]
        host.send(Opcode.RETRIEVE, KEYS, host.descriptors(0, 1, 2))
        self._rig.run()
        self._execute(np.full(len(KEYS), HOLDER_BOOT, np.uint64))

    def answer(self, count: int) -> None:
        self.send(
            Opcode.STORE, KEYS[:count], self.descriptors(*range(count)), command_id=FIRST_WANT_ID
        )

    def found(self) -> int:
        """Let the RETRIEVE end, with a search that finds nothing, and count its blocks."""
        self._rig.run()
        self._rig.run_after(2 * SECOND)
        if self._deferred:
            self._execute(None)
        (response,) = self._rig.hosts[0].responses()
        return response.result

    def _execute(self, holders) -> None:
        statuses = np.full(len(KEYS), NOT_FOUND, np.uint8)
        self._rig.server.execute(self._deferred.pop(), statuses, self._rig._now, holders)
        self._rig.run()


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("counts", [(1,), (2, 2), (1, 3), (3, 3), (3, 3, 3)], ids=str)
def test_a_holder_may_answer_a_want_early_twice_or_with_fewer_blocks(is_early, counts):
    holder = Holder(rig := ServerRig())
    if is_early:
        holder.answer(1)
        rig.run()
    holder.be_asked()
    for count in counts:
        holder.answer(count)
    assert counts[0] <= holder.found() <= max(counts)
    stats, record = rig.store.stats(), holder.board.record
    assert (stats.pinned, stats.writing, rig.server.in_flight, rig.failures) == (0, 0, 0, [])
    assert (record["fetched_blocks"], stats.bytes) == (max(counts), max(counts) * BLOCK_BYTES)
    assert (rig.server._record["wanting"], record["hits"], record["misses"]) == (0, 0, 0)
    assert not (holder.board.wants["stage"] | holder.board.wants["bell"]).any()


def test_a_holders_cut_capsule_costs_only_its_want():
    holder = Holder(rig := ServerRig())
    holder.be_asked()
    holder.send_bytes(np.frombuffer(b"KVLC", np.uint8))
    assert holder.found() == 0
    assert (rig.store.stats().pinned, rig.server._record["wanting"]) == (0, 0)
    assert not holder.board.wants["bell"].any()
