"""The frames of calls over TCP. Without a READ or an ACK, a call takes one round trip."""

import itertools
import struct
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig
from kvlane.limits import MAX_TCP_FRAME_BYTES
from kvlane.transport.tcp.greeting import GREETING_BYTES, MAGIC
from kvlane.transport.tcp.records import HEADER_BYTES, FrameKind
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys
from tests.support.driver.driver_calls import payload
from tests.support.networks.tunnel import Tunnel
from tests.support.waiting import PATIENCE_S, wait_until

KIB, MIB = 1 << 10, 1 << 20
TRIES = 3
"""A keepalive may fall into one try."""
_NOT_ENDED_S = 0.1


class Frames:
    """Notes the kind and length of each frame in a tunnel, and can hold one kind back."""

    def __init__(self):
        self.seen = []
        self.held_kind = None
        self.resume = threading.Event()
        self._stream = threading.local()  # each direction has a thread

    def __call__(self, data):
        stream = self._stream
        if not hasattr(stream, "rest"):
            stream.rest, stream.skipped = b"", GREETING_BYTES if data[0] == MAGIC[0] else 1
        stream.rest += data
        while len(stream.rest) >= stream.skipped + HEADER_BYTES:
            stream.rest = stream.rest[stream.skipped :]
            kind, _, length = struct.unpack_from("<3q", stream.rest)
            stream.skipped = HEADER_BYTES + min(length, MAX_TCP_FRAME_BYTES) * (
                kind != FrameKind.READ
            )
            self.seen.append((FrameKind(kind), length))
            if kind == self.held_kind:
                self.resume.wait(PATIENCE_S)
        return data

    def kinds_of(self, call):
        """The kinds that each of some tries has had."""
        found = []
        for _ in range(TRIES):
            self.seen.clear()
            assert call().ok.all()
            found.append({kind.name for kind, _ in self.seen})
        return set.intersection(*found)

    def bytes_of(self, wanted):
        return sum(length for kind, length in self.seen if kind == wanted)


@pytest.fixture(scope="module")
def agent():
    with AgentProcess("--set=device.transports=[tcp]", "--capacity=128MiB") as started:
        yield started


@pytest.fixture
def frames():
    return Frames()


@pytest.fixture
def dpu(agent, frames):
    config = DriverConfig(transports="tcp")
    with closing(Tunnel(agent.control)) as tunnel:
        tunnel.change = frames
        with host_driver.connect_sync(tunnel.address, config=config) as opened:
            yield opened
            frames.resume.set()


@pytest.fixture
def new_keys(request):
    seeds = itertools.count(zlib.crc32(request.node.name.encode()))
    return lambda count: random_keys(count, next(seeds))


def registered(dpu, rows):
    memory = dpu.alloc(rows.nbytes).reshape(rows.shape)
    memory[:] = rows
    return memory


@pytest.mark.parametrize(("count", "nbytes"), [(1, 16 * KIB), (300, 100), (4, 2 * MIB)])
def test_a_retrieve_takes_one_round_trip(dpu, frames, new_keys, count, nbytes):
    keys, rows = new_keys(count), payload(count, nbytes)
    into = np.zeros_like(rows)
    assert dpu.store(keys, rows).ok.all()
    assert frames.kinds_of(lambda: dpu.retrieve(keys, into)) == {"SEND", "WRITE"}
    assert np.array_equal(into, rows)


@pytest.mark.parametrize("is_registered", [False, True])
@pytest.mark.parametrize(
    ("count", "nbytes"), [(1, 100), (1000, 100), (4, 64 * KIB), (1, 256 * KIB)]
)
def test_a_short_store_takes_one_round_trip(dpu, frames, new_keys, count, nbytes, is_registered):
    rows = registered(dpu, payload(count, nbytes)) if is_registered else payload(count, nbytes)
    assert frames.kinds_of(lambda: dpu.store(new_keys(count), rows)) == {"SEND", "PUSH"}
    assert frames.kinds_of(lambda: dpu.begin_store(new_keys(count), rows).result()) == {
        "SEND",
        "PUSH",
    }


def test_a_store_of_a_present_key_leaves_nothing_for_the_next_one(dpu, new_keys):
    rows = registered(dpu, payload(2, 256 * KIB))
    present, fresh = new_keys(1), new_keys(2)
    for _ in range(2):
        dpu.store(present, rows[:1])
    rows[:] = payload(2, 256 * KIB, seed=2)
    assert dpu.store(fresh, rows).ok.all()
    assert dpu.retrieve(fresh, into := np.zeros_like(rows)).ok.all()
    assert np.array_equal(into, rows)


def test_a_long_store_is_asked_for_all_at_once(dpu, frames, new_keys):
    rows = payload(8, 2 * MIB)
    frames.seen.clear()
    frames.held_kind = FrameKind.READ_RESPONSE
    with ThreadPoolExecutor() as threads:
        stored = threads.submit(dpu.store, new_keys(8), rows)
        wait_until(lambda: frames.bytes_of(FrameKind.READ) == rows.nbytes)
        frames.resume.set()
        assert stored.result().ok.all()


def test_a_free_waits_for_blocks_that_the_agent_has_sent(dpu, frames, new_keys):
    keys, rows = new_keys(1), payload(1)
    assert dpu.store(keys, rows).ok.all()
    into = registered(dpu, rows * 0)
    frames.seen.clear()
    frames.held_kind = FrameKind.WRITE
    with ThreadPoolExecutor() as threads:
        retrieved = threads.submit(dpu.retrieve, keys, into)
        wait_until(lambda: frames.bytes_of(FrameKind.WRITE))
        freed = threads.submit(dpu.free, into)
        assert not wait([freed], _NOT_ENDED_S).done
        frames.resume.set()
        assert retrieved.result().ok.all()
        freed.result()
    assert np.array_equal(into, rows)
