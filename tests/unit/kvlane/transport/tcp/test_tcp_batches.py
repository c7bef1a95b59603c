"""Short frames share system calls and TLS records, and an agent's requests await no ACK.

Over a socket of packets, one system call moves one packet, and discards the rest of it.
"""

import socket
from contextlib import closing
from dataclasses import replace

import pytest

from kvlane.limits import MAX_TCP_FRAME_BYTES, MAX_TCP_PUSHES
from kvlane.transport.tcp.records import FrameKind
from kvlane.transport.verbs.backends import open_device
from kvlane.transport.verbs.enums import QpState, WcStatus, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from tests.support.rdma.tcp_peer import AGENT, ScriptedPeer, frame, lent_buffers, loopback_pair
from tests.support.rdma.verbs_backends import Pair
from tests.support.waiting import wait_until

LARGE = 4 << 20
SUCCESS = [WcStatus.SUCCESS]


@pytest.fixture
def device():
    with closing(open_device("tcp", {})) as opened:
        yield opened


@pytest.fixture
def agent(device):
    with closing(ScriptedPeer(device, LARGE, AGENT)) as made:
        yield made


@pytest.fixture
def packets(device):
    """An agent's queue pair, and the far end of its socket of packets."""
    near, far = socket.socketpair(type=socket.SOCK_SEQPACKET)
    far.setblocking(False)
    with far, closing(ScriptedPeer(device, LARGE, AGENT, is_attached=False)) as made:
        made.qp.attach(near)
        yield made, far


def test_short_frames_arrive_in_one_call(packets):
    peer, far = packets
    far.send(b"".join(peer.write(b"\1" * 4096, 8192 * index) for index in range(40)))
    peer.device.progress()
    assert peer.memory.sum() == 40 * 4096
    assert lent_buffers(peer.device) == 0


def test_long_frames_pass_no_buffer(agent):
    data = agent.write(b"\1" * MAX_TCP_FRAME_BYTES)
    agent.feed(data)
    agent.feed(frame(kind=FrameKind.SEND) + data[:100_000])  # the SEND stops the stream
    assert agent.qp.record["inbox_end"] < 4096


def test_a_short_write_leaves_with_its_response(packets):
    peer, far = packets
    block = b"\1" * 16384
    peer.memory[: len(block)] = 1
    peer.post(WrOpcode.RDMA_WRITE, len(block))
    peer.device.progress()
    assert peer.statuses() == SUCCESS
    peer.memory[:] = 0
    peer.post(WrOpcode.SEND, 64)
    assert far.recv(LARGE) == frame(block) + frame(bytes(64), kind=FrameKind.SEND)
    assert lent_buffers(peer.device) == 0


def test_a_short_write_without_a_response_waits_one_turn(packets):
    peer, far = packets
    peer.post(WrOpcode.RDMA_WRITE, 4)
    assert peer.device.progress()
    peer.device.progress()
    assert far.recv(LARGE) == frame(bytes(4))


def test_a_long_write_completes_only_when_the_socket_has_it(agent):
    agent.post(WrOpcode.RDMA_WRITE, LARGE)
    agent.device.progress()
    assert agent.statuses() == []
    assert len(agent.heard()) > LARGE
    assert agent.statuses() == SUCCESS


def test_a_completed_write_counts_as_being_sent_until_the_host_has_it(device):
    near, far = loopback_pair()
    with near, closing(ScriptedPeer(device, LARGE, AGENT, is_attached=False)) as peer:
        peer.qp.attach(far)
        assert not peer.qp.is_sending()
        while peer.qp.record["is_writable"]:
            peer.post(WrOpcode.RDMA_WRITE, 100_000)
            peer.statuses()
        assert peer.qp.is_sending()
        near.setblocking(False)
        peer.stream.close()
        peer.stream = near
        wait_until(lambda: not peer.heard() and not peer.qp.is_sending())


def test_a_host_that_takes_no_bytes_is_given_up(agent):
    agent.post(WrOpcode.RDMA_WRITE, LARGE)
    agent.qp.record["patience_ns"] = 1
    while agent.qp.state is QpState.RTS:
        agent.device.progress()
    assert agent.statuses() == [WcStatus.RETRY_EXC_ERR]


@pytest.mark.parametrize("old_end", ["host", "agent"])
def test_a_peer_that_names_no_role_gets_the_frames_of_release_0_3(device, old_end):
    options = AGENT if old_end == "host" else QpOptions(sends_commands=True)
    pair = Pair(device, options)
    pair.near.connect(replace(pair.far.endpoint, gid=pair.far.endpoint.gid[:8] + bytes(8), psn=0))
    near, far = socket.socketpair()
    with far:
        pair.near.attach(near)
        pair.near.post_send(pair.sends(length=4, remote_addr=0, rkey=0))
        assert far.recv(LARGE) == frame(bytes(4), kind=FrameKind.SEND, wants_ack=1)
        far.send(frame(b"data", kind=FrameKind.PUSH))
        assert pair.completions(1).status[0] == WcStatus.BAD_RESP_ERR


def test_a_push_beyond_one_frame_is_refused(agent):
    agent.feed(agent.push(b"", length=MAX_TCP_FRAME_BYTES + 1))
    assert agent.device.counters()["tcp_frame_errors"] == 1


def test_a_host_holds_a_bounded_number_of_buffers(agent):
    for offset in range(2 * MAX_TCP_PUSHES):
        agent.post(None, 0, offset)
        agent.feed(3 * agent.push(bytes(MAX_TCP_FRAME_BYTES // 2)) + frame(kind=FrameKind.SEND))
    assert agent.qp.state is QpState.RTS
    assert lent_buffers(agent.device) == MAX_TCP_PUSHES


def test_short_frames_share_tls_records(device):
    pair = Pair(device, QpOptions(protected=True)).connect()
    while device.progress():
        pass
    pair.near.post_send(pair.sends(32, WrOpcode.RDMA_WRITE, length=100))
    waiting = pair.far._stream.recv(LARGE, socket.MSG_PEEK)
    assert len(waiting) == 5 + int.from_bytes(waiting[3:5], "big")  # one record, by its header
    assert not pair.completions(32).status.any()
