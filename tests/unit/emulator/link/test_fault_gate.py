"""The compiled gate of a ``FaultLink``: the faults of its methods, and Python only for those."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import numpy as np
import pytest

from emulator.link.batching import AUTO, MESSAGES
from emulator.link.calls import calls_of, method_calls
from emulator.link.faults import FAULTS, HOLD_NS, FaultLink, FaultPlan
from emulator.link.udp import UdpLink
from emulator.wire.frames import Burst, Link
from kvlane.kernels.native.calls import PROTOTYPE, Callbacks
from tests.support.roce.link_bursts import burst_to, receive_frames, receive_once, wait_readable
from tests.support.roce.memory_link import memory_link_pair

BURST_FRAMES = 20
FRAME_BYTES = 16
ECN_CAPABLE = 0b10
CONGESTED = 0b11
MS = 1_000_000
RARE = FaultPlan(drop=1e-9, duplicate=1e-9, reorder=1e-9, corrupt=1e-9, ecn=1e-9)
MIXED = FaultPlan(drop=0.01, duplicate=0.01, reorder=0.01, corrupt=0.01, ecn=0.01)

Frame = tuple[bytes, int]
"""A payload and its type of service."""


def numbered(count: int) -> list[bytes]:
    return [number.to_bytes(FRAME_BYTES, "big") for number in range(count)]


def frames_of(burst: Burst) -> list[Frame]:
    services = burst.frames.tos[: burst.count].tolist()
    return [(burst.payload(index), tos) for index, tos in enumerate(services)]


class CountedCallbacks(Callbacks):
    """Callbacks that count their calls."""

    calls = 0

    def add(self, function: Callable[[int, int, int, int], int]) -> int:
        def counted(first: int, second: int, third: int, fourth: int) -> int:
            self.calls += 1
            return function(first, second, third, fourth)

        return super().add(counted)


class End:
    """A faulty link that is used through its table, as by a NIC, and its plain ``peer``."""

    def __init__(
        self,
        links: tuple[Link, Link],
        plan: FaultPlan,
        seed: int = 1,
        *,
        is_gated: bool = True,
        rx_frames: int = 256,
    ) -> None:
        below, self.peer = links
        self.link = FaultLink(below, plan, random.Random(seed))
        self.tx = Burst(BURST_FRAMES, BURST_FRAMES * FRAME_BYTES)
        self.rx = Burst(rx_frames, rx_frames * (FRAME_BYTES if rx_frames < 256 else 1024))
        self.callbacks = CountedCallbacks()
        table_of = calls_of if is_gated else method_calls
        self.calls = table_of(self.link, (self.tx, self.rx), self.callbacks)

    def send(self, payloads: list[bytes]) -> int:
        self.tx.copy_from(burst_to(self.peer, payloads, self.link))
        self.tx.frames.tos[:] = ECN_CAPABLE
        return int(PROTOTYPE(self.calls.send)(self.calls.context, self.tx.address, 0, 0))

    def receive(self, now: int = 0) -> list[Frame]:
        self.rx.clear()
        count = PROTOTYPE(self.calls.receive)(self.calls.context, self.rx.address, now, 0)
        assert count == self.rx.count
        return frames_of(self.rx)

    def next_release(self, now: int) -> int:
        """Ask with a foreign context, as a NIC does through a ``LinkCover``."""
        return int(PROTOTYPE(self.calls.next_release)(0, now, 0, 0))

    def send_from_peer(self, payloads: list[bytes]) -> None:
        burst = burst_to(self.link, payloads, self.peer)
        burst.frames.tos[:] = ECN_CAPABLE
        assert self.peer.send(burst) == len(payloads)

    def outward(self, payloads: list[bytes]) -> list[Frame]:
        """Send in bursts on a memory link, and return all that arrives."""
        for start in range(0, len(payloads), BURST_FRAMES):
            part = payloads[start : start + BURST_FRAMES]
            assert self.send(part) == len(part)
        self.receive(HOLD_NS)
        arrived = Burst(2 * len(payloads), 4 * len(payloads) * FRAME_BYTES)
        self.peer.receive(arrived, 0)
        return frames_of(arrived)

    def inward(self, payloads: list[bytes]) -> list[Frame]:
        """Have the peer send in bursts on a memory link, and return all that arrives."""
        arrived: list[Frame] = []
        for start in range(0, len(payloads), BURST_FRAMES):
            self.send_from_peer(payloads[start : start + BURST_FRAMES])
            arrived += self.receive()
        while some := self.receive():
            arrived += some
        return arrived + self.receive(HOLD_NS)


Pair = Callable[..., tuple[Link, Link]]


@pytest.fixture
def undo() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def memory(undo: ExitStack) -> Pair:
    def open_pair(capacity_frames: int = 1 << 16) -> tuple[Link, Link]:
        first, second = memory_link_pair(capacity_frames)
        return undo.enter_context(closing(first)), undo.enter_context(closing(second))

    return open_pair


@pytest.fixture
def udp(undo: ExitStack) -> Pair:
    def open_pair(batching: str = AUTO) -> tuple[Link, Link]:
        first = undo.enter_context(closing(UdpLink("127.0.0.1", batching=batching)))
        return first, undo.enter_context(closing(UdpLink("127.0.0.1", batching=batching)))

    return open_pair


both_ways = pytest.mark.parametrize("way", ["outward", "inward"])


@pytest.mark.parametrize("batching", [AUTO, MESSAGES])
@pytest.mark.parametrize("plan", [FaultPlan(), RARE, FaultPlan(drop=5e-324)])
def test_bursts_without_a_fault_run_no_python(plan: FaultPlan, batching: str, udp: Pair) -> None:
    end = End(udp(batching), plan)
    payloads = numbered(BURST_FRAMES)
    for _ in range(3):
        assert end.send(payloads) == BURST_FRAMES
        assert receive_frames(end.peer, BURST_FRAMES) == payloads
        end.send_from_peer(payloads)
        arrived: list[Frame] = []
        while len(arrived) < BURST_FRAMES:
            wait_readable(end.link)
            arrived += end.receive()
        assert arrived == [(payload, ECN_CAPABLE) for payload in payloads]
        assert end.receive() == []
    assert end.callbacks.calls == 0


def test_only_bursts_with_a_loss_run_python(udp: Pair) -> None:
    end = End(udp(), FaultPlan(drop=0.02))
    lossy_bursts = 0
    for _ in range(40):
        before = end.link.injected["drop"]
        assert end.send(numbered(BURST_FRAMES)) == BURST_FRAMES
        lost = end.link.injected["drop"] - before
        assert len(receive_frames(end.peer, BURST_FRAMES - lost)) == BURST_FRAMES - lost
        lossy_bursts += lost > 0
    assert 0 < end.callbacks.calls == lossy_bursts < 40


@pytest.mark.slow
@both_ways
@pytest.mark.parametrize("fault", FAULTS)
def test_the_rate_of_a_fault_is_its_probability(fault: str, way: str, memory: Pair) -> None:
    probability = 0.03
    payloads = numbered(5000)
    end = End(memory(), FaultPlan(**{fault: probability}))
    arrived = getattr(end, way)(payloads)
    injected = Counter(end.link.injected)
    expected = probability * len(payloads)
    assert abs(injected[fault] - expected) < 4 * math.sqrt(expected)
    assert injected.total() == injected[fault]
    got = [payload for payload, _ in arrived]
    assert len(got) == len(payloads) - injected["drop"] + injected["duplicate"]
    assert sum(tos == CONGESTED for _, tos in arrived) == injected["ecn"]
    if fault == "corrupt":
        assert sum(a != b for a, b in zip(got, payloads, strict=True)) == injected[fault]
    else:
        assert len(set(got) & set(payloads)) == len(payloads) - injected["drop"]
        assert (got == sorted(got)) == (fault != "reorder")


@pytest.mark.slow
def test_faults_are_independent_of_each_other_and_of_the_frame_before(memory: Pair) -> None:
    payloads = numbered(4000)
    arrived = End(memory(), FaultPlan(drop=0.5, duplicate=0.5)).outward(payloads)
    copies = Counter(payload for payload, _ in arrived)
    is_lost = np.array([copies[payload] == 0 for payload in payloads])
    assert is_lost.mean() == pytest.approx(0.5, abs=0.03)
    assert (is_lost[1:] & is_lost[:-1]).mean() == pytest.approx(0.25, abs=0.03)
    assert Counter(copies.values())[2] / len(payloads) == pytest.approx(0.25, abs=0.03)


@pytest.mark.slow
@both_ways
def test_a_seed_gives_the_same_faults_with_and_without_the_gate(way: str, memory: Pair) -> None:
    def arrivals(seed: int, *, is_gated: bool = True) -> list[Frame]:
        end = End(memory(), MIXED, seed, is_gated=is_gated)
        return list(getattr(end, way)(numbered(1000)))

    assert arrivals(7) == arrivals(7) == arrivals(7, is_gated=False) != arrivals(8)


@pytest.mark.slow
def test_a_full_burst_gets_the_faults_of_one_with_room(memory: Pair) -> None:
    plan = FaultPlan(drop=0.05, duplicate=0.1, reorder=0.1, corrupt=0.1, ecn=0.1)
    full = End(memory(), plan, rx_frames=BURST_FRAMES)
    assert full.inward(numbered(1000)) == End(memory(), plan).inward(numbered(1000))


def test_the_traffic_of_one_direction_does_not_move_the_faults_of_the_other(memory: Pair) -> None:
    plan = FaultPlan(drop=0.1, corrupt=0.1)
    busy = End(memory(), plan)
    busy.inward(numbered(50))
    assert busy.outward(numbered(100)) == End(memory(), plan).outward(numbered(100))


@both_ways
def test_a_new_plan_applies_to_the_next_burst(way: str, memory: Pair) -> None:
    end = End(memory(), RARE)
    for plan, copies in (FaultPlan(drop=1), 0), (FaultPlan(duplicate=1), 2), (RARE, 1):
        end.link.use_plan(plan)
        assert len(getattr(end, way)(numbered(BURST_FRAMES))) == copies * BURST_FRAMES


def test_the_gate_opens_again_after_the_last_delayed_frame(udp: Pair) -> None:
    end = End(udp(), FaultPlan(delay_ms=2))
    end.receive(10 * MS)
    end.send([b"first"])
    end.link.use_plan(FaultPlan())
    end.send([b"second"])
    assert end.next_release(10 * MS) == 12 * MS
    calls = end.callbacks.calls
    end.receive(12 * MS - 1)
    assert (receive_once(end.peer), end.callbacks.calls) == ([], calls)
    end.receive(12 * MS)
    assert end.next_release(12 * MS) == 0
    calls = end.callbacks.calls
    end.send([b"third"])
    assert receive_frames(end.peer, 3) == [b"first", b"second", b"third"]
    assert end.callbacks.calls == calls


@pytest.mark.slow
def test_frames_that_the_link_below_refuses_keep_their_faults(memory: Pair) -> None:
    plan = FaultPlan(drop=0.01, duplicate=0.01)
    end = End(memory(7), plan)
    waiting = numbered(500)
    arrived: list[bytes] = []
    while waiting or end.next_release(1):
        end.receive(1)
        if waiting:
            waiting = waiting[end.send(waiting[:BURST_FRAMES]) :]
        arrived += receive_once(end.peer)
    assert arrived == [payload for payload, _ in End(memory(), plan).outward(numbered(500))]


def test_reordered_and_marked_frames_stay_contiguous_for_segmentation(
    memory: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    below, peer = memory()
    offsets: list[int] = []

    def note(burst: Burst) -> int:
        offsets.extend(burst.frames.offset[: burst.count].tolist())
        return burst.count

    monkeypatch.setattr(below, "send", note)
    end = End((below, peer), FaultPlan(reorder=0.2, ecn=0.2))
    end.send(numbered(BURST_FRAMES))
    assert end.link.injected["reorder"] > 0
    assert end.link.injected["ecn"] > 0
    assert offsets == [index * FRAME_BYTES for index in range(len(offsets))]


@pytest.mark.parametrize("plan", [FaultPlan(), FaultPlan(duplicate=1)], ids=["clear", "faulty"])
def test_an_error_of_the_link_below_is_saved(
    plan: FaultPlan, memory: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_burst: Burst) -> int:
        raise OSError("broken")

    below, peer = memory()
    end = End((below, peer), plan)
    with monkeypatch.context() as patch:
        patch.setattr(below, "send", fail)
        assert end.send([b"lost"]) < 0
    assert isinstance(end.callbacks.take_fault(), OSError)
    assert end.send([b"sent"]) == 1
    assert set(receive_once(peer)) == {b"sent"}
