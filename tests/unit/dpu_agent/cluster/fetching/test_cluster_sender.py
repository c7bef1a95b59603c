"""A holder's sender: the keys with which other members read its slots, and faulty wants."""

from __future__ import annotations

import gc
import struct
import weakref
from collections.abc import Callable

import numpy as np
import pytest

from dpu_agent.cluster.fetching.sender import Sender
from dpu_agent.cluster.protocol.limits import NEVER, WANT_KEYS, WANTS
from dpu_agent.config import StoreConfig
from dpu_agent.core.open_tiers import open_blocks
from dpu_agent.data.remote.wants import FIRST_WANT_ID, WANT_MAGIC
from kvlane.capsule import (
    HEADER_BYTES,
    RESPONSE_HEADER,
    CommandStatus,
    KeyStatus,
    Opcode,
    emit_command,
    emit_response,
)
from kvlane.transport.verbs.enums import WcStatus, WrOpcode
from kvlane.transport.verbs.protocols import MemoryRegion
from kvlane.transport.verbs.records import RECV_WR, WC, new_records
from tests.support.rdma.udp_ends import UdpEnd, udp_ends
from tests.support.waiting import wait_until

STORE = StoreConfig(4 * 4096, 4096, "lru")


def sender_of(holder: UdpEnd) -> Sender:
    (blocks,) = open_blocks([holder.device], STORE, 1)
    return Sender(holder.device, blocks)


def want(row: int, count: int, keys: int) -> bytes:
    return struct.pack("<IHH", WANT_MAGIC, row, count) + bytes(32 * keys)


def test_a_sender_keeps_its_store_alive() -> None:
    with udp_ends() as (_, holder):
        (blocks,) = open_blocks([holder.device], STORE, 1)
        sender, store = Sender(holder.device, blocks), weakref.ref(blocks.store)
        del blocks
        gc.collect()
        assert store() is not None
        sender.open(1, sender.new_queues(), 7)  # takes the store's lock


def test_a_read_key_ends_with_its_session() -> None:
    with udp_ends() as (peer, holder):

        def read(slots: MemoryRegion) -> WcStatus:
            place = {"remote_addr": slots.addr, "rkey": slots.rkey}
            return peer.move(holder, 8, opcode=WrOpcode.RDMA_READ, **place)

        sender = sender_of(holder)
        first, second = sender.new_queues(), sender.new_queues()
        sender.open(1, first, 7)
        sender.open(2, second, 8)
        ended, lasting = first.slots, second.slots
        assert read(ended) == WcStatus.SUCCESS
        sender.close(1)
        assert read(lasting) == WcStatus.SUCCESS
        assert read(ended) == WcStatus.REM_ACCESS_ERR


@pytest.mark.slow
@pytest.mark.parametrize(
    ("messages", "is_faulty"),
    [
        ([want(0, 1, 1), want(WANTS - 1, WANT_KEYS, WANT_KEYS)], False),
        ([want(0, 1, 1), want(0, 1, 1)], True),
        ([want(WANTS, 1, 1)], True),
        ([want(0, 0, 0)], True),
        ([want(0, 2, 1)], True),
        ([want(0, WANT_KEYS + 1, WANT_KEYS + 1)], True),
        ([want(0, 0xFFFF, 1)], True),
        ([b"KVLW"], True),
    ],
    ids=["sound", "busy", "row", "empty", "short", "long", "negative", "cut"],
)
def test_a_faulty_want_ends_its_session(messages: list[bytes], is_faulty: bool) -> None:
    with udp_ends(protected=False) as (peer, holder):
        sender, peer, closed = sender_of(holder), UdpEnd(peer.device, False, timer=14), []
        sender.watch_closings(closed.append)
        queues = sender.new_queues()
        peer.qp.connect(queues.qp.endpoint)
        queues.qp.connect(peer.qp.endpoint)
        sender.open(1, queues, 7)
        for number, message in enumerate(messages):
            peer.memory[number << 16 :][: len(message)] = np.frombuffer(message, np.uint8)
            place = peer.region.addr + (number << 16)
            peer.post(holder, len(message), opcode=WrOpcode.SEND, local_addr=place)
        acknowledged = []

        def is_over() -> bool:
            peer.device.progress()
            sender.run(0, 1_000_000, -1)
            acknowledged.extend(range(peer.cq.poll(new_records(WC, 4))))
            return bool(closed) or (not is_faulty and len(acknowledged) == len(messages))

        wait_until(is_over)
        assert closed == ([1] if is_faulty else [])


@pytest.mark.slow
@pytest.mark.parametrize(
    "damaged",
    [None, "magic", "version", "opcode", "status", "command_id", "key_count", "length"],
)
def test_a_want_gets_an_exact_command_and_takes_only_a_sound_response(damaged: str | None) -> None:
    """The keys of a restricted want wait where the command's header is written later."""
    keys = np.full((2, 32), 0xEE, np.uint8)
    with udp_ends(protected=False) as (peer, holder):
        sender, peer, closed = sender_of(holder), UdpEnd(peer.device, False, timer=14), []
        sender.watch_closings(closed.append)
        sender.restrict_wants(lambda wanted: np.ones(len(wanted), np.bool_))
        queues = sender.new_queues()
        peer.qp.connect(queues.qp.endpoint)
        queues.qp.connect(peer.qp.endpoint)
        sender.open(1, queues, 7)
        receive, done = new_records(RECV_WR, 1), new_records(WC, 1)
        receive.local_addr, receive.lkey = peer.region.addr + 4096, peer.region.lkey
        receive.length = 4096
        peer.qp.post_recv(receive)

        def drive_until(is_over: Callable[[], object]) -> None:
            def step() -> bool:
                peer.device.progress()
                sender.run(0, 1_000_000, -1)
                return bool(is_over())

            wait_until(step)

        message = want(0, len(keys), 0) + keys.tobytes()
        peer.memory[: len(message)] = np.frombuffer(message, np.uint8)
        peer.post(holder, len(message), opcode=WrOpcode.SEND, send_flags=0)
        drive_until(lambda: peer.cq.poll(done))
        names = {"opcode": Opcode.EXIST, "command_id": FIRST_WANT_ID, "session": 7}
        expected = np.zeros(4096, np.uint8)
        assert done[0].byte_len == emit_command(expected, keys=keys[:1], **names)
        assert peer.memory[4096:8192].tobytes() == expected.tobytes()

        statuses = np.array([KeyStatus.NOT_FOUND], np.uint8)
        nbytes = emit_response(
            peer.memory, status=CommandStatus.OK, boot_id=bytes(16), results=statuses, **names
        )
        if damaged:
            peer.memory[:HEADER_BYTES].view(RESPONSE_HEADER)[damaged] ^= 8
        peer.post(holder, nbytes, opcode=WrOpcode.SEND)
        drive_until(lambda: not sender.has_wants_before(NEVER))
        assert closed == ([1] if damaged else [])


@pytest.mark.slow
@pytest.mark.parametrize("is_promoting", [False, True])
def test_a_response_before_the_answer_to_its_want_ends_the_session(is_promoting: bool) -> None:
    """The answer would pin blocks for a want that has ended, and so for ever."""
    with udp_ends(protected=False) as (peer, holder):
        sender, peer, closed = sender_of(holder), UdpEnd(peer.device, False, timer=14), []
        answers: list[Callable[[], None]] = []
        sender.watch_closings(closed.append)
        sender.promote_by(lambda _keys, answer: answers.append(answer))
        queues = sender.new_queues()
        peer.qp.connect(queues.qp.endpoint)
        queues.qp.connect(peer.qp.endpoint)
        sender.open(1, queues, 7)

        def drive() -> None:
            peer.device.progress()
            sender.run(0, 1_000_000, -1)

        message = want(0, 1, 1)
        peer.memory[: len(message)] = np.frombuffer(message, np.uint8)
        peer.post(holder, len(message), opcode=WrOpcode.SEND)
        if is_promoting:
            wait_until(lambda: drive() or answers)
        names = {"opcode": Opcode.EXIST, "command_id": FIRST_WANT_ID, "session": 7}
        statuses = np.array([KeyStatus.NOT_FOUND], np.uint8)
        nbytes = emit_response(
            peer.memory[4096:],
            status=CommandStatus.OK,
            boot_id=bytes(16),
            results=statuses,
            **names,
        )
        peer.post(holder, nbytes, opcode=WrOpcode.SEND, local_addr=peer.region.addr + 4096)
        wait_until(lambda: drive() or closed)
        assert (closed, sender.has_wants_before(NEVER)) == ([1], False)
