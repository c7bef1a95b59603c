"""A command queue's flows: the queue pairs that it opens, loses and replaces on TCP."""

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

FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 60.0
"""After a flow has failed, none is opened for a time that doubles between these two."""
SILENT_MS = 15_000
"""A flow that has brought nothing for so long is lost, because an idle agent sends every 10 s."""
_logger = logging.getLogger(__name__)


class FlowSource(NamedTuple):
    """The means to open a session's further flows."""

    new_queue_pair: Callable[[], QueuePair]
    replace: Callable[[int, QpEndpoint | None], QpEndpoint | None]
    """``ControlClient.replace_flow`` for the session."""
    address: str
    timeout_ms: int


class Flow(NamedTuple):
    """A queue pair, with the buffers for its responses."""

    queue_pair: QueuePair
    ring: CapsuleRing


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
        self._source: FlowSource | None = None
        self._closed = threading.Event()
        self._pause_s, self._paused_until_s = FIRST_PAUSE_S, 0.0
        self._has_asked = False
        self._table = new_records(FLOW, MAX_FLOWS)
        queue.flows = self._table.ctypes.data
        self._rules = new_records(SPREAD_RULE, 2)
        queue.store_rule, queue.retrieve_rule = self._rules.ctypes.data, self._rules[1:].ctypes.data
        self._publish()

    @property
    def first(self) -> QueuePair:
        """The queue pair for small commands."""
        return next(iter(self._open.copy().values())).queue_pair

    def ring_of(self, handle: int) -> CapsuleRing:
        """Return the receive buffers of a queue pair, or else those of the first."""
        rings = {queue_pair.handle: ring for queue_pair, ring in list(self._open.values())}
        return rings.get(handle, rings[self.first.handle])

    def open_from(self, source: FlowSource) -> None:
        """Let the queue have further flows when they would help."""
        self._hashes = np.empty(2 * MOST_SPREAD_KEYS, np.int64)
        self._source, self._queue.hashes = source, self._hashes.ctypes.data
        self._queue.may_spread = self._queue.may_open_flows = 1

    def look(self, may_repeat: Callable[[int], bool]) -> bool:
        """Open the wanted flows, and give up the lost ones. Return False if the queue must fail.

        ``may_repeat`` says whether the job at an address may be sent a second time.
        """
        if not (self._has_asked or self._queue["wants_flows"]):
            return True
        with self._device.hold():
            self._has_asked, self._queue["needs_look"] = True, 0
            for number, flow in list(self._open.items()):
                silent_ms = SILENT_MS if len(self._open) > 1 else 0
                if cast("DiallingQueuePair", flow.queue_pair).is_lost(silent_ms):
                    if len(self._open) == 1:  # an idle queue learns the reason from its session
                        return not self._queue["in_flight"]
                    held = self._credits.job[self._credits.qp == flow.queue_pair.handle]
                    jobs = held[held != 0].tolist()
                    if not all(map(may_repeat, jobs)):
                        return False
                    self._give_up(number, has_commands=bool(jobs))
            self._open_wanted()
        return True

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
        for row, (queue_pair, ring) in enumerate(self._open.values()):
            self._table[row] = queue_pair.handle, ring.addr, ring.receives.ctypes.data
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
        free = set(range(MAX_FLOWS)) - self._open.keys() - self._changing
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
                queue_pair = undo.enter_context(closing(source.new_queue_pair()))
                if (remote := source.replace(number, queue_pair.endpoint)) is None:
                    return
                undo.callback(self._end_at_agent, number)
                queue_pair.connect(remote)
                ring.post_recv(queue_pair, range(len(ring)))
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
        handle = lost.queue_pair.handle
        if has_commands:
            _logger.info("kvlane: a connection to the agent is lost; the others take its commands")
        else:
            self._orphan(handle)
        # An idle flow has usually ended with its session, and the agent need not hear of that.
        delay_s = 0.0 if has_commands else FIRST_PAUSE_S
        self._start(number, partial(self._retire, number, handle, delay_s))

    def _retire(self, number: int, handle: int, delay_s: float) -> None:
        while not self._closed.wait(delay_s):
            if self._end_at_agent(number):
                self._orphan(handle)
                return
            delay_s = FIRST_PAUSE_S

    def _orphan(self, handle: int) -> None:
        with self._device.hold():
            self._credits.qp[self._credits.qp == handle] = NO_FLOW
            self._queue.has_orphans = 1

    def _end_at_agent(self, number: int) -> bool:
        assert self._source is not None
        try:
            self._source.replace(number, None)
        except KvlaneError as error:
            _logger.debug("kvlane: the agent has not ended a connection: %s", error)
            return False
        return True
