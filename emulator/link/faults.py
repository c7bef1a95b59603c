"""A link wrapper that loses, duplicates, reorders, corrupts and delays frames on purpose.

The same calls and seed give the same faults. A frame's fate is decided once, on entry; a full link
below causes no further loss. Only a frame larger than a whole burst is lost besides.

Each fault draws the distance to its next frame, so the frames in between need no work. A compiled
gate passes whole bursts of them. Python gets the other bursts, and takes out only the frames that
have a fault or must queue behind one.
"""

from __future__ import annotations

import math
import random
from collections import deque
from dataclasses import dataclass

import numpy as np

from emulator.link import _fault_kernels as kernels
from emulator.link.calls import CompiledLink, GatedLink, LinkCalls, calls_of, method_calls
from emulator.wire.frames import (
    FRAME,
    Burst,
    BurstRecord,
    Datagram,
    Link,
    LinkWrapper,
    datagrams_of,
    fill,
)
from kvlane.base.seams import Rng
from kvlane.errors import ConfigError
from kvlane.kernels.native.calls import Callbacks
from kvlane.kernels.native.records import Address

MAX_SPOILT_BYTES = 16
MAX_TRAILING_BYTES = 16

HOLD_NS = 5_000_000
"""Maximum time that a reordered frame waits to be overtaken, on top of the plan's delay."""
MAX_OVERTAKING_FRAMES = 3
_CONGESTION_EXPERIENCED = 0b11
"""CE of the ECN field, which is also its mask (RFC 3168 section 5)."""
_NEVER = 1 << 62
"""A number of frames, or a time in ns, that no link reaches."""

FAULTS = ("drop", "duplicate", "reorder", "corrupt", "ecn")
_WRITTEN_NAMES = {"dup" if name == "duplicate" else name: name for name in (*FAULTS, "delay_ms")}
"""The ``FaultPlan`` field for each name in a configuration."""


def flip_bit(payload: bytes, rng: Rng) -> bytes:
    """Flip one bit."""
    damaged = bytearray(payload)
    bit = rng.randrange(0, len(payload) * 8)
    damaged[bit // 8] ^= 1 << bit % 8
    return bytes(damaged)


def spoil_bytes(payload: bytes, rng: Rng) -> bytes:
    """Change 1 to 16 consecutive bytes."""
    damaged = bytearray(payload)
    count = rng.randrange(1, min(MAX_SPOILT_BYTES, len(payload)) + 1)
    first = rng.randrange(0, len(payload) - count + 1)
    for index in range(first, first + count):
        damaged[index] ^= rng.randrange(1, 256)
    return bytes(damaged)


def cut_short(payload: bytes, rng: Rng) -> bytes:
    """Truncate the frame to at least one byte, because links carry no empty frames."""
    if len(payload) == 1:
        return flip_bit(payload, rng)
    return payload[: rng.randrange(1, len(payload))]


def append_garbage(payload: bytes, rng: Rng) -> bytes:
    """Append 1 to 16 random bytes."""
    count = rng.randrange(1, MAX_TRAILING_BYTES + 1)
    return payload + rng.getrandbits(8 * count).to_bytes(count, "big")


KINDS = (flip_bit, spoil_bytes, cut_short, append_garbage)


def damaged(payload: bytes, rng: Rng) -> bytes:
    """Corrupt a non-empty ``payload`` in one of four equally likely ways."""
    return KINDS[rng.randrange(0, len(KINDS))](payload, rng)


@dataclass(frozen=True, slots=True)
class FaultPlan:
    """The faults to inject, as independent probabilities per frame, and a delay for all."""

    drop: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    """The frame is held back until 1 to 3 later frames have passed."""
    corrupt: float = 0.0
    """The frame is ``damaged``, which its ICRC must reveal."""
    ecn: float = 0.0
    """An ECN-capable frame is marked as congested, as a switch would (RFC 3168 section 5)."""
    delay_ms: float = 0.0

    def __post_init__(self) -> None:
        for name in FAULTS:
            probability = getattr(self, name)
            if not 0.0 <= probability <= 1.0:
                raise ConfigError(
                    f"faults: {name}={probability} is not a probability; write 0 to 1"
                )
        if not 0.0 <= self.delay_ms < math.inf:
            raise ConfigError(
                f"faults: delay_ms={self.delay_ms} is not a valid delay; write 0 or more"
            )

    @classmethod
    def parse(cls, text: str) -> FaultPlan:
        """Read ``"drop=0.01,dup=0.01,delay_ms=2"``; empty text is a plan without faults."""
        values: dict[str, float] = {}
        for item in filter(None, (part.strip() for part in text.split(","))):
            name, _, number = (word.strip() for word in item.partition("="))
            if name not in _WRITTEN_NAMES:
                known = ", ".join(_WRITTEN_NAMES)
                raise ConfigError(f"faults: {name!r} is unknown; one of {known}")
            if _WRITTEN_NAMES[name] in values:
                raise ConfigError(f"faults: {name} is given twice; write it once")
            try:
                values[_WRITTEN_NAMES[name]] = float(number)
            except ValueError:
                raise ConfigError(
                    f"faults: {item!r} has no number; write it as {name}=0.01"
                ) from None
        return cls(**values)


@dataclass(slots=True)
class _Held:
    """A frame that waits to be overtaken."""

    datagram: Datagram
    remaining_frames: int
    deadline: int


def _frames_before_fault(probability: float, rng: Rng) -> int:
    """Draw from the geometric distribution, which equals an independent draw for each frame."""
    if probability == 0.0:
        return _NEVER
    if probability == 1.0:
        return 0
    return int(min(math.log1p(-rng.random()) / math.log1p(-probability), _NEVER))


def _take_room(gaps: list[range], nbytes: int) -> int | None:
    """Cut ``nbytes`` off the first gap of an arena that has them; return their offset."""
    for index, gap in enumerate(gaps):
        if len(gap) >= nbytes:
            gaps[index : index + 1] = [gap[nbytes:]] if len(gap) > nbytes else []
            return gap.start
    return None


class _FaultyPath:
    """One direction of the link. Frames that ``apply`` takes out appear in ``ready`` when due."""

    def __init__(self, plan: FaultPlan, rng: Rng) -> None:
        self.ready: deque[Datagram] = deque()
        self.injected = dict.fromkeys(FAULTS, 0)
        # With a generator each, one fault or direction does not move the frames of another.
        self._distance_rngs = {fault: random.Random(rng.getrandbits(64)) for fault in FAULTS}
        self._rng = random.Random(rng.getrandbits(64))
        self._delayed: deque[tuple[int, Datagram]] = deque()
        self._held: list[_Held] = []
        record = np.zeros(1, kernels.PATH)
        self.address = int(record.ctypes.data)
        self._entered_frames = record["entered_frames"].data
        self._clear_until = record["clear_until"].data
        self._has_new_plan = record["has_new_plan"].data
        self._new_plan = plan
        self._adopt_plan()

    def use_plan(self, plan: FaultPlan) -> None:
        """Apply a plan from the next burst on. Any thread may call this."""
        self._new_plan = plan
        self._has_new_plan[0] = 1

    def apply(self, burst: Burst, now: int) -> None:
        """Give a burst its faults, in place. ``ready`` must be empty, and gets the overflow."""
        if burst.count == 0:
            return
        if self._has_new_plan[0]:
            self._adopt_plan()
        entering = burst.rows[: burst.count].copy()
        gaps = [range(burst.used_bytes, len(burst.arena))]
        kept = 0
        while len(entering):
            clear = self._first_touched() - self._entered_frames[0]
            run = min(clear, len(entering), len(burst.rows) - kept)
            if run > 0:
                burst.rows[kept : kept + run] = entering[:run]
                self._entered_frames[0] += run
                entering = entering[run:]
                kept += run
            else:
                descriptor = entering.view(FRAME)[0]
                entering = entering[1:]
                start = int(descriptor["offset"])
                stop = start + int(descriptor["length"])
                self.push(Datagram(burst.arena[start:stop].tobytes(), descriptor), now)
                # Freed places come before the arena's end: UDP_SEGMENT needs contiguous frames.
                gaps.insert(-1, range(start, stop))
                kept = self._put_back(burst, kept, gaps, now)
        burst.count = kept

    def push(self, datagram: Datagram, now: int) -> None:
        """Decide the fate of a frame."""
        faults = self._enter()
        if "drop" in faults:
            self.injected["drop"] += 1
            return
        if "corrupt" in faults and datagram.payload:
            self.injected["corrupt"] += 1
            datagram = Datagram(damaged(datagram.payload, self._rng), datagram.descriptor)
        if "ecn" in faults and datagram.descriptor["tos"] & _CONGESTION_EXPERIENCED:
            self.injected["ecn"] += 1
            datagram.descriptor["tos"] |= _CONGESTION_EXPERIENCED
        self._queue(datagram, now, is_reordered="reorder" in faults)
        if "duplicate" in faults:
            self.injected["duplicate"] += 1
            self._queue(datagram, now, is_reordered=self._rng.random() < self._plan.reorder)

    def advance(self, now: int) -> None:
        """Move the frames that are due to ``ready``."""
        if self._held:
            overdue = [held for held in self._held if held.deadline <= now]
            self._held = [held for held in self._held if held.deadline > now]
            self._delayed.extend((now + self._delay_ns, held.datagram) for held in overdue)
        while self._delayed and self._delayed[0][0] <= now:
            self.ready.append(self._delayed.popleft()[1])

    def publish(self) -> int:
        """Tell the gate which frames may pass; return when the first waiting frame is due."""
        self._clear_until[0] = self._first_touched()
        if self.ready:
            return 0
        release_ns = min(self._delayed[0][0], _NEVER) if self._delayed else _NEVER
        return min(release_ns, self._held[0].deadline) if self._held else release_ns

    def _adopt_plan(self) -> None:
        """Draw all distances anew. That biases nothing, because they have no memory."""
        self._has_new_plan[0] = 0  # first, so that a plan that comes meanwhile is not missed
        self._plan = self._new_plan
        self._delay_ns = round(self._plan.delay_ms * 1_000_000)
        self._next_frames = {fault: self._draw_frame(fault) for fault in FAULTS}

    def _draw_frame(self, fault: str) -> int:
        """Return the number of the next frame that gets a fault."""
        distance = _frames_before_fault(getattr(self._plan, fault), self._distance_rngs[fault])
        return self._entered_frames[0] + distance

    def _first_touched(self) -> int:
        """Return the number of the first frame that needs ``push``; 0 if all do."""
        if self._delay_ns or self.ready or self._delayed or self._held:
            return 0
        return min(self._next_frames.values())

    def _enter(self) -> list[str]:
        """Count a frame, and return its faults."""
        number = self._entered_frames[0]
        self._entered_frames[0] = number + 1
        faults = [fault for fault, frame in self._next_frames.items() if frame == number]
        for fault in faults:
            self._next_frames[fault] = self._draw_frame(fault)
        return faults

    def _queue(self, datagram: Datagram, now: int, *, is_reordered: bool) -> None:
        """Hold a frame back, or let it overtake the held ones."""
        if is_reordered:
            self.injected["reorder"] += 1
            overtaking = self._rng.randrange(1, MAX_OVERTAKING_FRAMES + 1)
            self._held.append(_Held(datagram, overtaking, now + HOLD_NS))
            return
        due = now + self._delay_ns
        self._delayed.append((due, datagram))
        for held in self._held:
            held.remaining_frames -= 1
            if held.remaining_frames == 0:
                self._delayed.append((due, held.datagram))
        self._held = [held for held in self._held if held.remaining_frames]

    def _put_back(self, burst: Burst, count: int, gaps: list[range], now: int) -> int:
        """Put due frames behind the first ``count`` of a burst while they fit; return the count."""
        self.advance(now)
        while self.ready and count < len(burst.rows):
            offset = _take_room(gaps, len(self.ready[0].payload))
            if offset is None:
                break
            burst.put(count, offset, *self.ready.popleft())
            count += 1
        return count


class FaultLink(LinkWrapper, GatedLink):
    """A ``Link`` around another, with the faults of a plan in both directions.

    ``fileno`` does not tell of frames held here, and ``close`` forgets them.
    """

    def __init__(self, link: Link, plan: FaultPlan, rng: Rng) -> None:
        super().__init__(link)
        self._outward = _FaultyPath(plan, rng)
        self._inward = _FaultyPath(plan, rng)
        self._below_out = Burst(0, 0)
        self.lost_sending = 0
        self.lost_receiving = 0
        self._gate = np.zeros(1, kernels.GATE)
        self._gate["outward"] = self._outward.address
        self._gate["inward"] = self._inward.address
        self._now_ns = self._gate["now_ns"].data
        self._release_ns = self._gate["release_ns"].data
        self._publish()
        # Everything compiles now; a peer could time out if the first fault did it.
        self._functions = kernels.SEND.address, kernels.RECEIVE.address
        if isinstance(link, CompiledLink):
            link.send(self._below_out)
            link.receive(self._below_out, 0)

    def gated_calls(self, bursts: tuple[Burst, ...], callbacks: Callbacks) -> LinkCalls:
        """Return a table that passes bursts without a fault straight to the link below."""
        by_address = {burst.address: burst for burst in bursts}

        def admit(_context: int, burst: Address[BurstRecord], _second: int, _third: int) -> int:
            return self._admit(by_address[burst])

        below = calls_of(self._link, bursts, callbacks)
        own = method_calls(self, bursts, callbacks)
        gate = self._gate
        gate["link_context"] = below.context
        gate["link_send"] = below.send
        gate["link_receive"] = below.receive
        gate["send"] = own.send
        gate["receive"] = own.receive
        gate["admit"] = callbacks.add(admit)
        return LinkCalls(int(gate.ctypes.data), *self._functions, own.next_release)

    def use_plan(self, plan: FaultPlan) -> None:
        """Change the faults, from any thread. Counters and held frames stay."""
        self._outward.use_plan(plan)
        self._inward.use_plan(plan)

    def counters(self) -> dict[str, int]:
        """Add oversized frames (``link_lost``) and injected losses (``link_dropped``)."""
        counters = self._link.counters()
        for name, lost in (
            ("link_lost_sending", self.lost_sending),
            ("link_lost_receiving", self.lost_receiving),
            ("link_dropped_sending", self._outward.injected["drop"]),
            ("link_dropped_receiving", self._inward.injected["drop"]),
        ):
            counters[name] = counters.get(name, 0) + lost
        return counters

    @property
    def injected(self) -> dict[str, int]:
        """How many frames got each fault, both directions together."""
        return {
            fault: self._outward.injected[fault] + self._inward.injected[fault] for fault in FAULTS
        }

    def send(self, burst: Burst) -> int:
        """Accept all frames, or none if the link below is full. Uses the last ``receive`` time."""
        try:
            if not self._flush():
                return 0
            self._below_out = _as_large_as(burst, self._below_out)
            self._below_out.copy_from(burst)
            self._outward.apply(self._below_out, self._now_ns[0])
            if self._offer():
                self._flush()
            return burst.count
        finally:
            self._publish()

    def receive(self, burst: Burst, now: int) -> int:
        """Deliver due frames: inbound ones to ``burst``, outbound ones to the link below."""
        self._now_ns[0] = max(self._now_ns[0], now)
        try:
            self._flush()
            self._inward.advance(self._now_ns[0])
            if not self._inward.ready:
                self._link.receive(burst, now)
            return self._admit(burst)
        finally:
            self._publish()

    def next_release(self, now: int) -> int | None:
        """Return when the next held frame is due, or ``None`` if no frame is held."""
        release_ns = self._release_ns[0]
        return None if release_ns == _NEVER else release_ns or now

    def _admit(self, burst: Burst) -> int:
        """Give a received burst its faults, and add the due frames; return the frame count."""
        self._inward.apply(burst, self._now_ns[0])
        self.lost_receiving += fill(burst, self._inward.ready)
        self._publish()
        return burst.count

    def _publish(self) -> None:
        """Bring the gate up to date. Every call that moves frames ends with this."""
        self._release_ns[0] = min(self._outward.publish(), self._inward.publish())

    def _flush(self) -> bool:
        """Send the due outbound frames; return False if the link below refused some."""
        self._outward.advance(self._now_ns[0])
        while self._outward.ready:
            self._below_out.clear()
            self.lost_sending += fill(self._below_out, self._outward.ready)
            if not self._offer():
                return False
        return True

    def _offer(self) -> bool:
        """Send ``_below_out``; return False if some frames were refused, and now wait."""
        count = self._below_out.count
        accepted = self._link.send(self._below_out) if count else 0
        if accepted < count:
            refused = [*datagrams_of(self._below_out)][accepted:]
            self._outward.ready.extendleft(reversed(refused))
        return accepted == count


def _as_large_as(wanted: Burst, mine: Burst) -> Burst:
    """Return ``mine``, or a larger burst if needed to hold ``wanted``, duplicates and garbage."""
    frames = max(len(mine.rows), len(wanted.rows))
    arena_bytes = max(len(mine.arena), 2 * len(wanted.arena) + MAX_TRAILING_BYTES)
    if (frames, arena_bytes) == (len(mine.rows), len(mine.arena)):
        return mine
    return Burst(frames, arena_bytes)
