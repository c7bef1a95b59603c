"""A command queue's flows: the queue pairs that it opens, loses and replaces."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, NamedTuple, cast

import numpy as np

from host_driver.command_queue.records import FLOW, MOST_SPREAD_KEYS, NO_FLOW, SPREAD_RULE
from host_driver.command_queue.rings import CapsuleRing
from kvlane.errors import KvlaneError
from kvlane.limits import MAX_FLOWS
from kvlane.transport.verbs.protocols import Device, DiallingQueuePair, QpEndpoint, QueuePair
from kvlane.transport.verbs.records import new_records
from kvlane.transport.verbs.transports import TCP, UDP

FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 60.0
"""After a flow has failed, none is opened for a time that doubles between these two."""
SILENT_MS = 15_000
"""A flow that has brought nothing for so long is lost, because an idle agent sends every 10 s."""
_SILENCE_LOOK_S = 0.5
LEAST_TCP_FLOWS = 4
"""Clouds limit each connection, and so does a far link, however few threads there are."""
_logger = logging.getLogger(__name__)


class FlowPlan(NamedTuple):
    """A session's further flows."""

    flows: int
    threaded: int
    """The flows with numbers up to this have a thread. The queue's own moves the others."""
    always_spreads: bool


def plan_flows(transport: str, given_threads: int, threads: int, lanes: int) -> FlowPlan:
    """``given_threads`` is the setting, and ``threads`` its value or default."""
    if transport == TCP and not given_threads and threads < LEAST_TCP_FLOWS:
        return FlowPlan(LEAST_TCP_FLOWS, threads - 1, False)
    flows = threads if transport == TCP else min(threads, lanes)
    return FlowPlan(flows if flows > 1 and transport != UDP else 0, flows, bool(given_threads))


class FlowSource(NamedTuple):
    """The means to open a session's further flows."""

    new_queue_pair: Callable[[bool], QueuePair]
    """``DataPath.new_queue_pair``."""
    replace: Callable[[int, QpEndpoint | None], QpEndpoint | None]
    """``ControlClient.replace_flow`` for the session."""
    address: str
    timeout_ms: int


class Flow:
    """A queue pair, with the buffers for its responses."""

    def __init__(self, queue_pair: QueuePair, ring: CapsuleRing) -> None:
        self.queue_pair, self.ring = queue_pair, ring
        records = np.zeros(1, FLOW)
        self.record, self.address = records[0], records.ctypes.data
        self.record["qp"], self.record["receive_memory"] = queue_pair.handle, ring.addr
        self.record["receives"] = ring.receives.ctypes.data


class Flows:
    """Keeps a queue's table of flows. The device's lock guards all of it.

    A thread of its own opens each flow, or has the agent end a lost one. Only then are its commands
    sent again, because the agent would refuse a key that it is still storing.
    """

    def __init__(self, device: Device, queue: Any, rows: Any, first: Flow) -> None:
        """``queue`` is the QUEUE record, and ``rows`` has its CREDIT records."""
        self._device, self._queue, self._credits = device, queue, rows
        self._open = {0: first}
        """The flows by their number, oldest first."""
        self._changing: set[int] = set()
        """The numbers that a thread opens or ends."""
        self._ended: set[int] = set()
        """The numbers that the agent has ended. This alone needs no lock."""
        self._source: FlowSource | None = None
        self._plan = FlowPlan(0, 0, False)
        self._closed = threading.Event()
        self._pause_s, self._paused_until_s = FIRST_PAUSE_S, 0.0
        self._has_asked, self._silence_look_s = False, 0.0
        self._dials = isinstance(first.queue_pair, DiallingQueuePair)
        self._table = np.zeros(MAX_FLOWS, np.int64)
        queue.flows = self._table.ctypes.data
        self._rules = new_records(SPREAD_RULE, 2)
        queue.store_rule, queue.retrieve_rule = self._rules.ctypes.data, self._rules[1:].ctypes.data
        self._publish()

    @property
    def first(self) -> QueuePair:
        """The queue pair for small commands."""
        return next(iter(self._open.copy().values())).queue_pair

    @property
    def have_threads(self) -> bool:
        """Whether large commands take flows that all have a thread."""
        plan = self._plan
        return bool(self._dials and plan.threaded == plan.flows and self._queue["has_spread"])

    def ring_of(self, handle: int) -> CapsuleRing:
        """Return the receive buffers of a queue pair, or else those of the first."""
        rings = {flow.queue_pair.handle: flow.ring for flow in list(self._open.values())}
        return rings.get(handle, rings[self.first.handle])

    def open_from(self, source: FlowSource, plan: FlowPlan) -> None:
        """Let the queue have further flows when they would help."""
        self._hashes = np.empty(2 * MOST_SPREAD_KEYS, np.int64)
        self._source, self._queue.hashes = source, self._hashes.ctypes.data
        self._queue.may_spread = self._queue.may_open_flows = 1
        self._plan, self._queue.always_spreads = plan, plan.always_spreads
        self._publish()

    def note_ended(self, number: int) -> None:
        """Have the next look give up a flow. Any thread may call."""
        self._ended.add(number)

    def look(self, may_repeat: Callable[[int], bool]) -> bool:
        """Open the wanted flows, and give up the lost ones. Return False if the queue must fail.

        ``may_repeat`` says whether the job at an address may be sent a second time.
        """
        if not (self._has_asked or self._queue["wants_flows"]):
            return True
        with self._device.hold():
            self._has_asked, self._queue["needs_look"] = True, 0
            if is_due := (now_s := time.monotonic()) >= self._silence_look_s:
                self._silence_look_s = now_s + _SILENCE_LOOK_S
            for number, flow in list(self._open.items()):
                if self._is_lost(number, flow, SILENT_MS if is_due and len(self._open) > 1 else 0):
                    if len(self._open) == 1:  # an idle queue learns the reason from its session
                        return not self._queue["in_flight"]
                    held = self._credits.job[self._credits.qp == flow.queue_pair.handle]
                    jobs = held[held != 0].tolist()
                    if not all(map(may_repeat, jobs)):
                        return False
                    self._give_up(number, has_commands=bool(jobs))
            self._open_wanted()
        return True

    def _is_lost(self, number: int, flow: Flow, silent_ms: int) -> bool:
        if number in self._ended or flow.record["has_failed"]:
            return True
        return self._dials and cast("DiallingQueuePair", flow.queue_pair).is_lost(silent_ms)

    def close(self) -> None:
        """Close all queue pairs."""
        self._closed.set()
        if not self._has_asked:  # no other thread adds one
            self.first.close()
            return
        with self._device.hold():
            for flow in self._open.values():
                flow.queue_pair.close()
                flow.ring.close()

    def _publish(self) -> None:
        for row, flow in enumerate(self._open.values()):
            self._table[row] = flow.address
            if self._plan.flows:
                pair = flow.queue_pair
                flow.record["qp_num"] = pair.handle if self._dials else pair.endpoint.qp_num
        self._queue.qp, self._queue.flow_count = self.first.handle, len(self._open)

    def _start(self, number: int, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            finally:
                with self._device.hold():
                    self._changing.discard(number)

        # A daemon, as a dial cannot be interrupted.
        threading.Thread(target=run, name="kvlane-flow", daemon=True).start()
        self._changing.add(number)

    def _pause(self) -> None:
        if (now_s := time.monotonic()) >= self._paused_until_s:
            if now_s > self._paused_until_s + LONGEST_PAUSE_S:
                self._pause_s = FIRST_PAUSE_S
            self._paused_until_s = now_s + self._pause_s
            self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)

    def _open_wanted(self) -> None:
        free = set(range(self._plan.flows + 1)) - self._open.keys() - self._changing
        may_open = bool(free) and time.monotonic() >= self._paused_until_s
        if may_open and self._queue["wants_flows"]:
            may_open = False
            try:
                for number in free:
                    self._start(number, partial(self._add, number))
            except RuntimeError:  # Linux has refused a thread
                self._pause()
        self._queue["wants_flows"], self._queue["may_open_flows"] = 0, may_open

    def _add(self, number: int) -> None:
        source = self._source
        assert source is not None
        with ExitStack() as undo:
            undo.callback(self._pause)
            try:
                ring = undo.enter_context(
                    closing(CapsuleRing(self._device, self._queue.receive_depth))
                )
                has_thread = (number or self._plan.flows) <= self._plan.threaded
                queue_pair = undo.enter_context(closing(source.new_queue_pair(has_thread)))
                self._ended.discard(number)
                if (remote := source.replace(number, queue_pair.endpoint)) is None:
                    return
                undo.callback(self._end_at_agent, number)
                queue_pair.connect(remote)
                ring.post_recv(queue_pair, range(len(ring)))
                if self._dials:
                    cast("DiallingQueuePair", queue_pair).dial(source.address, source.timeout_ms)
            except (KvlaneError, OSError, MemoryError) as error:
                _logger.debug("kvlane: no further connection to %s: %s", source.address, error)
                return
            with self._device.hold():
                if not self._closed.is_set():
                    self._open[number] = Flow(queue_pair, ring)
                    self._publish()
                    undo.pop_all()

    def _give_up(self, number: int, *, has_commands: bool) -> None:
        lost = self._open.pop(number)
        self._publish()
        lost.queue_pair.close()
        lost.ring.close()
        self._pause()
        mark = NO_FLOW - 1 - number  # a new queue pair may get the same handle
        self._credits.qp[self._credits.qp == lost.queue_pair.handle] = mark
        if has_commands:
            _logger.info("kvlane: a connection to the agent is lost; the others take its commands")
        else:
            self._orphan(mark)
        # An idle flow has usually ended with its session, and the agent need not hear of that.
        delay_s = 0.0 if has_commands else FIRST_PAUSE_S
        self._start(number, partial(self._retire, number, mark, delay_s))

    def _retire(self, number: int, mark: int, delay_s: float) -> None:
        while not self._closed.wait(delay_s):
            if self._end_at_agent(number):
                self._orphan(mark)
                return
            delay_s = FIRST_PAUSE_S

    def _orphan(self, mark: int) -> None:
        with self._device.hold():
            self._credits.qp[self._credits.qp == mark] = NO_FLOW
            self._queue.has_orphans = 1

    def _end_at_agent(self, number: int) -> bool:
        assert self._source is not None
        try:
            self._source.replace(number, None)
        except KvlaneError as error:
            _logger.debug("kvlane: the agent has not ended a connection: %s", error)
            return False
        return True
