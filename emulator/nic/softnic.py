"""``SoftNic``: a transport engine on a link, behind one lock.

The NIC has no thread. A posting thread sends at once and a waiting thread drives the NIC, so a
command needs no thread switch. ``wait`` releases the lock while it sleeps. A compiled loop sleeps
with the lock held, and is woken by any thread that wants the lock.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np

from emulator.link.calls import CompiledLink, LinkCalls, LinkCover, calls_of
from emulator.nic import _entry_kernels as kernels
from emulator.nic._entry_kernels import SCRATCH_WORDS, SOFT_NIC
from emulator.roce.engine import AsyncEvent, RoceEngine
from emulator.wire.frames import Burst, Link
from kvlane.base.seams import Clock
from kvlane.kernels.native._sleep_kernels import add_to_word
from kvlane.kernels.native.calls import Callbacks
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.calls import VerbCalls
from kvlane.transport.verbs.device_lock import waking_lock
from kvlane.transport.verbs.faults import fault_error, verb_calls
from kvlane.transport.verbs.forks import guard
from kvlane.transport.verbs.records import RecordArray, new_records

_BURST_FRAMES = 256
_TX_ARENA_BYTES = 256 * 1024
"""A quarter of a core's L2 cache: payload is still there when the socket copies it."""
_RX_ARENA_BYTES = 256 * 1024
"""Equally small, so received payload is copied to its target while it is still cached."""
_RX_FRAMES = 1024


_News = tuple[list[int], list[AsyncEvent]]


def _ignore(_: object) -> None:
    """Ignore the event: there is no listener."""


_LEAST_SUMMED_BYTES = 128 << 10
"""A message costs system calls at both ends, which outweigh a second pass over a smaller block."""


class SoftNic:
    """A NIC port in software."""

    def __init__(self, engine: RoceEngine, link: Link, clock: Clock) -> None:
        self._engine = engine
        self.link = link
        self._layer: LinkCover | None = None
        self._clock = clock
        self._tx = Burst(_BURST_FRAMES, _TX_ARENA_BYTES)
        self._rx = Burst(_RX_FRAMES, _RX_ARENA_BYTES)
        self._kick = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.on_cq_ready: Callable[[int], None] = _ignore
        """Called with the index of each armed completion queue that becomes ready."""
        self.on_event: Callable[[AsyncEvent], None] = _ignore
        """Called with each asynchronous event. Both callbacks run unlocked, in any thread."""
        self._wanted = np.zeros(1, np.int64)
        self._scratch = np.zeros(SCRATCH_WORDS, np.int64)
        self._callbacks = Callbacks()
        self._records = new_records(SOFT_NIC, 1)
        self._record = self._records[0]
        self._address: Address[kernels.SoftNic] = Address(self._records.ctypes.data)
        self._fill_in()
        self.lock = waking_lock(self._record)
        self._compile()
        guard(self)

    def _compile(self) -> None:
        """Compile now: a fork during compilation would leave the child's compiler locked."""
        record = self._record
        add_to_word(Address(self._wanted.ctypes.data), 0)
        record.closed = record.sleepers = 1
        kernels.turn(self._address, 0)
        kernels.finish_use(self._address, 0, 0)
        kernels.prepare_sleep(self._address, 0, 0)
        kernels.doze(self._address, 0, -1)
        kernels.end_sleep(self._address)
        record.closed = 0

    def _fill_in(self) -> None:
        """Write the addresses of the NIC's parts into its record."""
        record, calls = self._record, calls_of(self.link, (self._tx, self._rx), self._callbacks)
        self._engine.aim_at(self._tx)
        record.engine = self._engine.address
        record.tx, record.rx = self._tx.address, self._rx.address
        self._use_link(calls)
        record.take_observed, record.fill_observed = self._add_observed()
        record.link_fd, record.kick_fd = self.link.fileno(), self._kick
        record.wanted = self._wanted.ctypes.data
        record.scratch = self._scratch.ctypes.data

    def _use_link(self, calls: LinkCalls) -> None:
        record = self._record
        record.link_context = calls.context
        record.link_send, record.link_receive = calls.send, calls.receive
        record.link_next_release = calls.next_release

    def cover_link(self, layer: LinkCover) -> None:
        """Pass all frames through ``layer`` from now on. A NIC has at most one layer."""
        with self.lock:
            self._use_link(layer.cover(self.link, self._tx, self._rx, self._callbacks))
            self._layer = layer

    @property
    def has_compiled_link(self) -> bool:
        """Whether frames reach the link through compiled code alone."""
        return isinstance(self.link, CompiledLink) and self._layer is None

    def set_carrier(self, *, is_up: bool) -> None:
        """Plug or pull the cable. Without it, the frames of both directions are lost."""
        with self.lock:
            self._record.is_down = not is_up

    def keep_events(self) -> None:
        """Have ``calls`` keep asynchronous events, which the next ``engine`` block delivers."""
        self._record.keeps_events = 1

    def _add_observed(self) -> tuple[int, int]:
        """Create the callbacks that receive and send while the transport engine is observed."""
        # Weak references let an unused NIC be freed without waiting for the garbage collector.
        engine: RoceEngine = weakref.proxy(self._engine)
        rx: Burst = weakref.proxy(self._rx)
        tx: Burst = weakref.proxy(self._tx)

        def take(_first: int, now: int, _second: int, _third: int) -> int:
            engine.receive(rx, now)
            return 0

        def fill(_first: int, now: int, _second: int, _third: int) -> int:
            return engine.transmit(tx, now)

        return self._callbacks.add(take), self._callbacks.add(fill)

    @property
    def calls(self) -> VerbCalls:
        """The compiled verbs. Their handles are queue pair and completion queue numbers."""
        return verb_calls(kernels, self._address, Address(self._record.wanted), _LEAST_SUMMED_BYTES)

    def take_fault(self) -> BaseException | None:
        """Return and clear the error of a failed function in ``calls``."""
        with self.lock:
            fault, self._record.fault = int(self._record.fault), 0
            return (self._callbacks.take_fault() or fault_error(fault)) if fault else None

    @property
    def closed(self) -> bool:
        """Whether the NIC is closed."""
        return bool(self._record.closed)

    @property
    def sleepers(self) -> int:
        """The number of threads that sleep on this NIC."""
        return int(self._record.sleepers)

    @contextmanager
    def engine(self) -> Iterator[RoceEngine]:
        """Lock and yield the transport engine; send the posted requests on exit."""
        with self.lock:
            before = self._engine.completions
            yield self._engine
            kernels.finish_use(self._address, before, self._clock())
            self._raise_fault()
            news = self._news()
        self._tell(news)

    def _raise_fault(self) -> None:
        """Re-raise the saved exception of a link or an observer."""
        if self._record.fault and (error := self.take_fault()) is not None:
            raise error

    def _news(self) -> _News:
        if self.closed:
            return [], []
        return self._engine.take_ready_cqs(), self._engine.take_events()

    def _tell(self, news: _News) -> None:
        for cq in news[0]:
            self.on_cq_ready(cq)
        for event in news[1]:
            self.on_event(event)

    def poll_cq(self, index: int, out: RecordArray) -> int:
        """Move completions of a queue into ``out``; sends nothing."""
        with self.lock:
            return self._engine.cqs.poll(index, out)

    def counters(self) -> dict[str, int]:
        """The counters of engine and link."""
        with self.lock:
            of_layer = self._layer.counters() if self._layer else {}
            return {**self._engine.counters(), **self.link.counters(), **of_layer}

    def progress(self) -> bool:
        """Receive and send pending frames; return True if there were any."""
        with self.lock:
            if self.closed:
                return False
            worked = bool(kernels.turn(self._address, self._clock()))
            self._raise_fault()
            news = self._news()
        self._tell(news)
        return worked

    def wait(self, timeout_ms: float, wake_fd: int) -> None:
        """Sleep until a frame arrives, a timer runs out, ``wake_fd`` is readable or time is up."""
        with self.lock:
            timeout_ns = int(timeout_ms * 1e6)
            limit_ns = kernels.prepare_sleep(self._address, self._clock(), timeout_ns)
        if not limit_ns:
            return
        try:
            kernels.doze(self._address, limit_ns, wake_fd)
        finally:
            with self.lock:
                kernels.end_sleep(self._address)
                self._release_kick()

    def _release_kick(self) -> None:
        """Close the wake-up eventfd once the NIC is closed and no thread sleeps."""
        if self.closed and self.sleepers == 0:
            os.close(self._kick)

    def is_held_here(self) -> bool:
        """Whether this thread holds the NIC's lock, in which case a finaliser must retry later."""
        return self.lock.is_held_here()

    def before_fork(self) -> None:
        """Lock the NIC for the duration of a fork."""
        self.lock.__enter__()

    def after_fork_in_parent(self) -> None:
        """Unlock the NIC after a fork."""
        self.lock.__exit__(None, None, None)

    def after_fork_in_child(self) -> None:
        """Close the child's copy of the NIC, so that the child does not hold the parent's port."""
        self.lock = waking_lock(self._record)
        if not self.closed:
            self._record.closed = 1
            self._record.sleepers = 0
            self.link.close()
            os.close(self._kick)

    def close(self) -> None:
        """Close link and descriptors; sleepers wake up."""
        with self.lock:
            if self.closed:
                return
            self._record.closed = 1
            os.eventfd_write(self._kick, 1)
            self.link.close()
            self._release_kick()
