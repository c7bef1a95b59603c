"""``Injector`` carries a plan's device faults out on one port."""

from __future__ import annotations

import errno
import logging
import math
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Protocol

import numpy as np

from emulator.engines.nic_engines import NicEngines
from emulator.injection.plan import DeviceFault, Effect, Verb
from emulator.roce.engine import AsyncEvent, RoceEngine
from kvlane.base.seams import Rng
from kvlane.transport.verbs.enums import EventType, QpState, WcStatus

_log = logging.getLogger(__name__)
NO_QP = -1
_AFTER_FATAL = (Verb.DEREG_MR, Verb.DESTROY_QP, Verb.POST_SEND, Verb.POST_RECV, Verb.POLL_CQ)
"""The verbs that a context still has after a fatal error, to drain its queues and to clean up."""
_FIRST_PROGRAM_QP = 2

type Remover = Callable[[RoceEngine], None]
"""Takes the card from a context, before a fatal error would flush its queue pairs."""


class InjectedError(OSError):
    """A call fails because of the plan, not through a mistake of the program."""


class EventSink(Protocol):
    """The asynchronous events of a context, which also stand for that context."""

    def put(self, item: AsyncEvent) -> None:
        """Queue an event."""


class FaultTarget(Protocol):
    """The port of an injector."""

    engines: NicEngines | None

    def engine(self) -> AbstractContextManager[RoceEngine]:
        """Lock and yield the transport engine, which has all that was posted."""

    def set_state(self, *, is_up: bool) -> None:
        """Take the port up or down."""

    def set_presence(self) -> None:
        """Show or hide the device, as its injector's ``is_present`` says."""

    def move_gids(self) -> None:
        """Give all GIDs new indices."""

    def has_lost_packets(self) -> bool:
        """Whether the plan has dropped a packet of the port."""

    def tell(self, event: AsyncEvent) -> None:
        """Pass the event of a queue pair to its context."""


class Injector:
    """Counts calls and time, and gives programs each fault's states, events and completions."""

    def __init__(self, port: FaultTarget, device: str, rng: Rng) -> None:
        self.calls = np.zeros(len(Verb), np.int64)
        self.due = np.zeros(len(Verb), np.int64)
        """The next call of each verb that has a fault, or 0. A port may share both arrays."""
        self.is_port_up = True
        self.is_present = True
        self.broken_qps: set[int] = set()
        """The numbers of the queue pairs that have failed through the plan."""
        self.happened: list[str] = []
        """The items of the plans that have taken effect."""
        self._port = port
        self._device = device
        self._rng = rng
        self._came_up_s = -math.inf
        self._lock = threading.RLock()
        self._pending: list[DeviceFault] = []
        self._replaced = threading.Event()
        self._live: dict[EventSink, Remover | None] = {}
        self._dead: set[EventSink] = set()

    def use(self, faults: Sequence[DeviceFault]) -> None:
        """Replace the pending faults, and count from now on. Those without a moment happen here."""
        with self._lock:
            self.close()
            self._replaced = threading.Event()
            self._pending = [self._with_one_call(each) for each in faults if each.verb is not None]
            self.calls[:] = 0
            self._show_due()
            timed = [each for each in faults if each.verb is None]
            for fault in timed:
                if not fault.after_s:
                    self._strike(fault)
            if later := sorted((each for each in timed if each.after_s), key=_time_of):
                arguments = later, time.monotonic(), self._replaced
                threading.Thread(target=self._keep_time, args=arguments, daemon=True).start()

    def close(self) -> None:
        """Forget the pending faults, and end the stalls."""
        with self._lock:
            self._replaced.set()
            self._pending = []
            self._show_due()

    def was_down(self, within_s: float) -> bool:
        """Whether the port is down or its device removed, or was so lately."""
        is_down = not (self.is_port_up and self.is_present)
        return is_down or time.monotonic() - self._came_up_s <= within_s

    def has_lost_packets(self) -> bool:
        """Whether the plan has dropped a packet of the port."""
        return self._port.has_lost_packets()

    def is_dead(self, context: EventSink) -> bool:
        """Whether a context has had a fatal error."""
        return context in self._dead

    def add_context(self, context: EventSink, remove: Remover | None = None) -> None:
        """Send the events of port and device to a context."""
        with self._lock:
            if self.is_present:
                self._live[context] = remove
            else:  # the device has gone while it was being opened
                self._dead.add(context)
                if remove is not None:
                    with self._port.engine() as engine:
                        remove(engine)
                context.put(AsyncEvent(EventType.DEVICE_FATAL, 0))

    def remove_context(self, context: EventSink) -> None:
        """Forget a closed context. This takes no lock, since a finaliser may call it."""
        self._live.pop(context, None)
        self._dead.discard(context)

    def admit(
        self, verb: Verb, context: EventSink | None = None, qp: int = NO_QP, ahead: int = 0
    ) -> None:
        """Count a call before it is carried out; raise ``InjectedError`` if it is to fail."""
        if self.due[verb]:
            with self._lock:
                self.calls[verb] += 1
                number = int(self.calls[verb])
            self.reach(verb, number, qp, ahead)
        if verb is Verb.OPEN_DEVICE and not self.is_present:
            raise InjectedError(errno.ENODEV, os.strerror(errno.ENODEV))
        if context in self._dead and verb not in _AFTER_FATAL:
            raise InjectedError(errno.EIO, os.strerror(errno.EIO))

    def reach(self, verb: Verb, number: int, qp: int, ahead: int) -> None:
        """Carry out the faults of a counted call.

        ``qp`` is the index of its queue pair, and ``ahead`` counts the unposted sends before it.
        """
        with self._lock:
            due = [each for each in self._pending if (each.verb, each.first_call) == (verb, number)]
            self._pending = [each for each in self._pending if each not in due]
            self._show_due()
            for fault in due:
                self._strike(fault, qp, ahead)
            replaced = self._replaced
        replaced.wait(sum(each.value for each in due if each.effect is Effect.STALL) / 1000)
        for fault in due:
            if fault.effect is Effect.FAIL:
                raise InjectedError(fault.value, os.strerror(fault.value))

    def _with_one_call(self, fault: DeviceFault) -> DeviceFault:
        call = self._rng.randrange(fault.first_call, fault.last_call + 1)
        return replace(fault, first_call=call, last_call=call)

    def _show_due(self) -> None:
        for verb in Verb:
            calls = (each.first_call for each in self._pending if each.verb is verb)
            self.due[verb] = min(calls, default=0)

    def _keep_time(
        self, faults: Sequence[DeviceFault], start_s: float, replaced: threading.Event
    ) -> None:
        for fault in faults:
            replaced.wait(start_s + fault.after_s - time.monotonic())
            with self._lock:
                if replaced.is_set():
                    return
                self._strike(fault)

    def _strike(self, fault: DeviceFault, qp: int = NO_QP, ahead: int = 0) -> None:
        if fault.effect is Effect.QP_FATAL and not self._break_queue_pair(qp):
            return
        if fault.effect is Effect.BAD_BLOCK and not self._spoil_block():
            return
        actions: dict[Effect, Callable[[], None]] = {
            Effect.PORT_DOWN: lambda: self._set_port(is_up=False),
            Effect.PORT_UP: lambda: self._set_port(is_up=True),
            Effect.GID_CHANGE: self._change_gids,
            Effect.DEVICE_FATAL: self._end_contexts,
            Effect.DEVICE_REMOVE: self._remove_device,
            Effect.DEVICE_ADD: self._add_device,
            Effect.WC_ERROR: lambda: self._fail_send(qp, WcStatus(fault.value), ahead),
        }
        self.happened.append(fault.text)
        call = "" if fault.verb is None else f", call {fault.first_call}"
        _log.warning("injected %s (%s%s)", fault.text, self._device, call)
        if action := actions.get(fault.effect):
            action()

    def _tell_contexts(self, event: EventType) -> None:
        for context in self._live.copy():
            context.put(AsyncEvent(event, 0))

    def _set_port(self, *, is_up: bool) -> None:
        if is_up != self.is_port_up:
            self._came_up_s = time.monotonic()
            self.is_port_up = is_up
            self._port.set_state(is_up=is_up)
            self._tell_contexts(EventType.PORT_ACTIVE if is_up else EventType.PORT_ERR)

    def _change_gids(self) -> None:
        self._port.move_gids()
        self._tell_contexts(EventType.GID_CHANGE)

    def _remove_device(self) -> None:
        self.is_present = False
        self._port.set_presence()
        self._end_contexts()

    def _add_device(self) -> None:
        if not self.is_present:
            self._came_up_s = time.monotonic()
            self.is_present = True
            self._port.set_presence()

    def _end_contexts(self) -> None:
        """End the open contexts. Later ones work, as after the reset of a card."""
        live = self._live.copy()
        self._dead.update(live)
        with self._port.engine() as engine:
            for remove in filter(None, live.values()):
                remove(engine)
            for index in np.flatnonzero(engine.qps.used.in_use).tolist():
                if index >= _FIRST_PROGRAM_QP:
                    self.broken_qps.add(engine.qps.number(index))
                    engine.qps.fail(index)
        self._tell_contexts(EventType.DEVICE_FATAL)
        self._live.clear()

    def _break_queue_pair(self, index: int) -> bool:
        """Fail the call's queue pair, or one in RTS; return False if there is none."""
        with self._port.engine() as engine:
            if index == NO_QP:
                ready = np.flatnonzero(engine.qps.used.state == QpState.RTS)
                ready = ready[ready >= _FIRST_PROGRAM_QP]
                if not len(ready):
                    return False
                index = int(ready[self._rng.randrange(0, len(ready))])
            self.broken_qps.add(number := engine.qps.number(index))
            self._port.tell(AsyncEvent(EventType.QP_FATAL, number))
            engine.qps.fail(index)
        return True

    def _spoil_block(self) -> bool:
        """Have the engines spoil their next signed block; return False if there are none."""
        with self._port.engine():
            if self._port.engines is not None:
                self._port.engines.spoil_block()
        return self._port.engines is not None

    def _fail_send(self, qp: int, status: WcStatus, ahead: int) -> None:
        with self._port.engine() as engine:
            self.broken_qps.add(engine.qps.number(qp))
            engine.qps.inject_status(qp, status, ahead)


def _time_of(fault: DeviceFault) -> float:
    return fault.after_s
