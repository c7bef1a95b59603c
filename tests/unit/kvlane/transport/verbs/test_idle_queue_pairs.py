"""Idle queue pairs get no turns, and still notice all that concerns them."""

import ctypes
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from kvlane.transport.shm import layout
from kvlane.transport.tcp._verb_kernels import KEEPALIVE_NS, NEVER_PARKED
from kvlane.transport.tcp.records import FrameKind
from kvlane.transport.verbs.enums import WcStatus, WrOpcode
from kvlane.transport.verbs.records import WC, new_records
from tests.support.rdma.tcp_peer import ScriptedPeer, frame
from tests.support.rdma.verbs_backends import PATIENCE_S, Pair, device_of
from tests.support.waiting import is_readable

PAIRS = layout.LOOKS_A_TURN + 4
LARGE = 1 << 20


def let_idle(device):
    for _ in range(2 * layout.IDLE_TURNS):
        device.progress()


def active_count(device):
    record = device._core.record if device.name == "TCP" else device.state.context
    return ctypes.c_int64.from_address(int(record["active"])).value


@pytest.fixture
def peers():
    """Peers of one TCP device, most of which are parked."""
    with device_of("tcp") as device, ExitStack() as undo:
        made = [undo.enter_context(closing(ScriptedPeer(device, LARGE))) for _ in range(8)]
        let_idle(device)
        yield made


@pytest.mark.parametrize("backend", ["tcp", "tcp-tls", "pcie"])
def test_idle_queue_pairs_leave_the_turns_and_return_with_a_message(backend):
    with device_of(backend) as device:
        pairs = [Pair(device).connect() for _ in range(PAIRS)]
        for pair in pairs:
            pair.far.post_recv(pair.receives(2))
        for _ in range(2):
            let_idle(device)
            assert active_count(device) <= NEVER_PARKED
            for pair in pairs:
                pair.near.post_send(pair.sends())
                assert not pair.completions(2).status.any()


def test_a_sleep_over_shared_memory_misses_no_message_of_an_idle_queue_pair():
    with device_of("pcie") as sender, device_of("pcie") as receiver:
        ends = [(Pair(sender), Pair(receiver)) for _ in range(2 * PAIRS)]
        for near, far in ends:
            near.near.connect(far.far.endpoint)
            far.far.connect(near.near.endpoint)
            far.far.post_recv(far.receives())
        while sender.state.context.unattached or receiver.state.context.unattached:
            sender.wait(1.0)
            receiver.wait(1.0)
        let_idle(sender)
        let_idle(receiver)
        for near, far in ends[::-7]:
            near.near.post_send(near.sends())
            receiver.wait(0.0)
            assert far.cq.poll(new_records(WC, 2)) == 1


def test_a_completion_outlasts_the_idleness_of_its_queue_pair(peers):
    for peer in peers:
        peer.post(None, 4)
        peer.feed(frame(b"data", kind=FrameKind.SEND))
    let_idle(peers[0].device)
    assert [peer.statuses() for peer in peers] == [[WcStatus.SUCCESS]] * len(peers)


def test_a_parked_queue_pair_goes_on_when_its_socket_has_room(peers):
    for peer in peers:
        peer.feed(peer.write(b"", kind=FrameKind.READ, length=LARGE))
    let_idle(peers[0].device)
    assert active_count(peers[0].device) == NEVER_PARKED
    assert all(len(peer.heard()) > LARGE for peer in peers)


def test_parked_queue_pairs_keep_their_timers(peers):
    device, (waiting, quiet) = peers[0].device, (peers[::2], peers[1::2])
    for peer in waiting:
        peer.post(WrOpcode.RDMA_READ, 4)
    let_idle(device)
    for peer in peers:
        peer.qp.record["moved_at"] -= peer.qp.record["patience_ns"] + 1
        peer.qp.record["framed_at"] -= KEEPALIVE_NS + 1
    device._core.record["sweep_at"] = 0
    device.progress()
    assert all(peer.statuses() == [WcStatus.RETRY_EXC_ERR] for peer in waiting)
    assert all(peer.heard() == frame(kind=FrameKind.ACK) for peer in quiet)


def test_a_waiting_thread_gets_the_bytes_of_a_parked_queue_pair(peers):
    def await_byte(peer):
        while not peer.memory[0]:
            peer.device.wait(1000 * PATIENCE_S)

    with ThreadPoolExecutor(1) as pool:
        for peer in peers:
            waiting = pool.submit(await_byte, peer)
            peer.stream.send(peer.write(b"\1"))
            waiting.result(PATIENCE_S)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_leaves_the_parked_sockets_watched(peers):
    if (child := os.fork()) == 0:
        os._exit(0)
    os.waitpid(child, 0)
    for peer in peers:
        peer.stream.send(peer.write(b"\1"))
    assert is_readable(int(peers[0].device._core.record["epoll_fd"]))
    peers[0].device.progress()
    assert all(peer.memory[0] for peer in peers)
