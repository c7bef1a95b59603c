"""The tcp backend beside a peer that is wrong, slow or silent."""

import os
import socket
from contextlib import ExitStack, closing

import pytest

from kvlane.limits import MAX_TCP_READS
from kvlane.transport.tcp import greeting
from kvlane.transport.tcp._verb_kernels import KEEPALIVE_NS
from kvlane.transport.tcp.records import FrameKind
from kvlane.transport.verbs.backends import open_device
from kvlane.transport.verbs.enums import QpState, WcStatus, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from tests.support.rdma.tcp_peer import ScriptedPeer, frame, loopback_pair
from tests.support.rdma.verbs_backends import Pair

LARGE = 4 << 20


@pytest.fixture
def device():
    with closing(open_device("tcp", {})) as opened:
        yield opened


@pytest.fixture
def peer(device):
    with closing(ScriptedPeer(device, LARGE)) as made:
        yield made


def let_patience_run_out(peer):
    while peer.device.progress():
        pass
    peer.qp.record["moved_at"] -= peer.qp.record["patience_ns"] + 1
    peer.device.progress()


@pytest.mark.parametrize("kind", [FrameKind.WRITE, FrameKind.READ])
@pytest.mark.parametrize("fault", ["before", "after", "long", "private", "key", "wrapped"])
def test_a_forbidden_range_is_refused_before_any_copy(peer, kind, fault):
    private = peer.regions[0]
    fields = {
        "before": {"offset": -1},
        "after": {"offset": LARGE - 3},
        "long": {"length": LARGE + 1},
        "private": {"address": private.addr, "key": private.rkey},
        "key": {"key": peer.region.rkey + (1 << 32)},
        "wrapped": {"address": (1 << 63) - 2},
    }[fault]
    peer.feed(peer.write(b"data", kind=kind, **fields))
    assert peer.heard() == frame(kind=FrameKind.NAK, immediate=WcStatus.REM_ACCESS_ERR)
    assert peer.has_intact_guards()
    assert not peer.memory.any()
    assert peer.device.counters()["tcp_remote_access_errors"] == 1


def test_a_segment_after_a_stall_is_acknowledged_at_once(device):
    with ExitStack() as undo:
        peer = undo.enter_context(closing(ScriptedPeer(device, is_attached=False)))
        near, far = map(undo.enter_context, loopback_pair())
        peer.qp.attach(near)
        data = peer.write(b"\1" * 4000)
        for part, landed_bytes in (data[:-3000], 1000), (data[-3000:-2000], 2000):
            near.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
            peer.qp.record["moved_at"] -= 10_000_000
            far.sendall(part)
            while peer.memory.sum() < landed_bytes:
                device.progress()
        assert near.getsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK)


def test_a_damaged_payload_fails_its_read(peer):
    peer.post(WrOpcode.RDMA_READ, 4)
    peer.feed(frame(b"data", kind=FrameKind.READ_RESPONSE, received=1)[:-1] + b"x")
    assert peer.statuses() == [WcStatus.BAD_RESP_ERR]
    assert peer.device.counters()["tcp_checksum_errors"] == 1


@pytest.mark.parametrize("closed", ["region", "qp", "device"])
def test_a_close_amid_a_frame_lets_no_further_byte_land(peer, closed):
    data = peer.write(b"\1" * 1000)
    peer.feed(data[:-400])
    peer.stream.send(data[-400:])
    getattr(peer, closed).close()
    peer.device.progress()
    assert peer.memory.sum() == 600


def test_a_closed_region_is_not_sent_any_further(peer):
    peer.feed(peer.write(b"", kind=FrameKind.READ, length=LARGE))
    peer.region.close()
    peer.memory[:] = ord("s")
    assert b"s" * 16 not in peer.heard()
    assert peer.qp.state is QpState.ERR


def test_an_early_ack_completes_no_request_whose_bytes_still_wait(peer):
    while peer.qp.record["is_writable"]:
        peer.post(WrOpcode.RDMA_WRITE, 100_000)
    count = int(peer.qp.record["posted"])
    peer.feed(frame(kind=FrameKind.ACK, received=count))
    assert len(peer.statuses()) == count - 1
    peer.heard()
    assert peer.statuses() == [WcStatus.SUCCESS]


def test_a_close_discards_the_bytes_that_linux_has_not_sent(device):
    near, far = loopback_pair()
    with near, closing(ScriptedPeer(device, LARGE, is_attached=False)) as peer:
        peer.qp.attach(far)
        peer.post(WrOpcode.RDMA_WRITE, LARGE)
        peer.qp.close()
        with pytest.raises(ConnectionResetError):
            b"".join(iter(lambda: near.recv(LARGE), b""))


def test_too_many_reads_end_the_connection(peer):
    peer.feed(peer.write(b"", kind=FrameKind.READ, length=LARGE) * (MAX_TCP_READS + 1))
    assert peer.qp.state is QpState.ERR


def test_more_reads_than_the_limit_wait_their_turn(device):
    count = 3 * MAX_TCP_READS
    pair = Pair(device, QpOptions(max_send_wr=count)).connect()
    pair.near.post_send(pair.sends(count, WrOpcode.RDMA_READ))
    assert not pair.completions(count).status.any()


def test_a_send_waits_for_its_receive(peer):
    peer.feed(frame(b"data", kind=FrameKind.SEND))
    assert not peer.device.progress()
    peer.post(None, 4)
    peer.device.progress()
    assert (peer.statuses(), peer.memory[:4].tobytes()) == ([WcStatus.SUCCESS], b"data")


@pytest.mark.parametrize("opcode", [WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ, WrOpcode.SEND])
def test_a_silent_peer_delays_no_other_and_is_given_up(peer, opcode):
    peer.post(opcode, LARGE)
    other = Pair(peer.device).connect()
    other.near.post_send(other.sends(opcode=WrOpcode.RDMA_READ))
    assert not other.completions(1).status.any()
    assert peer.statuses() == []
    let_patience_run_out(peer)
    assert peer.statuses() == [WcStatus.RETRY_EXC_ERR]


def test_a_paused_peer_may_owe_the_ack_of_a_send(peer):
    peer.post(WrOpcode.SEND, 64)
    let_patience_run_out(peer)
    peer.feed(frame(kind=FrameKind.ACK, received=1))
    assert peer.statuses() == [WcStatus.SUCCESS]


def test_an_idle_connection_carries_a_keepalive(peer):
    peer.qp.record["framed_at"] -= KEEPALIVE_NS + 1
    peer.device.progress()
    assert peer.heard() == frame(kind=FrameKind.ACK)


def test_a_greeting_is_accepted_once_and_only_with_both_gids(device):
    with ExitStack() as undo:
        own = Pair(device).near
        remote = Pair(undo.enter_context(closing(open_device("tcp", {})))).near.endpoint
        own.connect(remote)
        right = greeting.greeting_of(remote.gid, own.endpoint.gid)
        answers = []
        for text in (greeting.greeting_of(bytes(16), own.endpoint.gid), right, right):
            near, far = map(undo.enter_context, loopback_pair())
            greeting.answer(far, text)
            answers.append(near.recv(1))
    assert answers == [greeting.UNKNOWN, greeting.ACCEPTED, greeting.UNKNOWN]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_leaves_the_connection_to_its_parent(peer):
    if (pid := os.fork()) == 0:
        os._exit(peer.qp.state)
    assert os.waitpid(pid, 0)[1] == QpState.RESET
    peer.feed(peer.write(b"data", wants_ack=1))
    assert peer.heard() == frame(kind=FrameKind.ACK, received=1)
