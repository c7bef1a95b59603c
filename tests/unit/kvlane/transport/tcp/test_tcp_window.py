"""A peer reaches through a TCP device's window only what is mapped now."""

import socket
from contextlib import closing

import numpy as np
import pytest

from kvlane.transport.tcp._region_kernels import ROW_BITS, WINDOW_START
from kvlane.transport.tcp.records import FrameKind
from kvlane.transport.verbs.backends import open_device
from kvlane.transport.verbs.enums import AccessFlags, QpState, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from tests.support.rdma.tcp_peer import HEADER_BYTES, ScriptedPeer, frame
from tests.support.rdma.verbs_backends import Pair

ROW, ROWS, NBYTES = 1, 3, 4096
START = WINDOW_START + (ROW << ROW_BITS) + NBYTES
DATA = b"kvlane"
ACCESS = {FrameKind.WRITE: AccessFlags.REMOTE_WRITE, FrameKind.READ: AccessFlags.REMOTE_READ}


class LargePair(Pair):
    NBYTES = (1 << 20) + 5


@pytest.fixture
def device():
    with closing(open_device("tcp", {})) as opened:
        yield opened


@pytest.fixture
def peer(device):
    with closing(ScriptedPeer(device, NBYTES)) as made:
        yield made


def window_over(device, memory, access):
    window = device.open_window(ROWS)
    window.mappings[ROW] = memory.ctypes.data, len(memory), START, access
    return window


def request(kind, **fields):
    return frame(DATA * (kind == FrameKind.WRITE), kind=kind, **{"length": len(DATA), **fields})


def test_a_peer_writes_and_reads_mapped_memory(device, peer):
    window = window_over(device, peer.memory, sum(ACCESS.values()))
    for kind in (FrameKind.WRITE, FrameKind.READ):
        peer.feed(request(kind, key=window.rkey, address=START + NBYTES - len(DATA)))
    assert DATA in peer.heard()
    assert peer.memory.tobytes() == DATA.rjust(NBYTES, b"\0")


@pytest.mark.parametrize("kind", ACCESS)
@pytest.mark.parametrize(
    "fault", ["earlier", "after", "long", "unmapped", "no_row", "last", "real", "own_key", "access"]
)
def test_a_range_outside_the_mappings_is_refused(device, peer, kind, fault):
    access = sum(ACCESS.values()) - ACCESS[kind] if fault == "access" else ACCESS[kind]
    window = window_over(device, peer.memory, access)
    fields = {
        "earlier": {"address": START - 1},
        "after": {"address": START + NBYTES - len(DATA) + 1},
        "long": {"length": NBYTES + 1},
        "unmapped": {"address": WINDOW_START},
        "no_row": {"address": START + (ROWS - ROW << ROW_BITS)},
        "last": {"address": (1 << 63) - 1},
        "real": {"address": peer.region.addr},
        "own_key": {"address": peer.region.addr, "key": START},
        "access": {},
    }[fault]
    peer.feed(request(kind, **{"key": window.rkey, "address": START, **fields}))
    assert peer.qp.state is QpState.ERR
    assert device.counters()["tcp_remote_access_errors"] == 1
    assert len(peer.heard()) == HEADER_BYTES
    assert not peer.memory.any()
    assert peer.has_intact_guards()


def test_the_rest_of_a_frame_does_not_land_in_a_later_mapping(device, peer):
    window = window_over(device, peer.memory, AccessFlags.REMOTE_WRITE)
    data = request(FrameKind.WRITE, key=window.rkey, address=START)
    peer.feed(data[:-2])
    window.mappings["key"][ROW] += NBYTES
    peer.memory[:] = 0
    peer.feed(data[-2:])
    assert peer.qp.state is QpState.ERR
    assert not peer.memory.any()


@pytest.mark.parametrize("is_protected", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("opcode", [WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ])
def test_a_mapping_may_move_after_each_turn_of_a_transfer(device, opcode, is_protected):
    pair = LargePair(device, QpOptions(protected=is_protected)).connect()
    for qp in (pair.near, pair.far):  # a short buffer leaves frames and TLS records half sent
        qp._stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 20_000)
    block = np.random.default_rng(1).integers(1, 256, pair.NBYTES, np.uint8)
    (pair.far_bytes if opcode is WrOpcode.RDMA_READ else pair.near_bytes)[:] = block
    here, former = pair.far_bytes, []
    window = window_over(device, here, sum(ACCESS.values()))
    pair.near.post_send(pair.sends(opcode=opcode, rkey=window.rkey, remote_addr=START))
    while device.progress():
        former.append(here)
        here = here.copy()
        window.move(np.array([ROW]), np.array([here.ctypes.data]))
        former[-1][:] = 0
    assert not pair.completions(1).status.any()
    assert np.array_equal(here, block)
    assert np.array_equal(pair.near_bytes, block)
    assert len(former) > 3
    assert not any(map(np.any, former))
