"""Connection management of a port: a ``ConnectionManager`` on queue pair 1, with a thread.

A consumer's call sends from the calling thread; the service's thread handles received MADs and
timeouts. Event callbacks run under the service's lock and must only pass the event on.
"""

from __future__ import annotations

import atexit
import os
import random
import secrets
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.util import Finalize

from emulator.cm.events import CmEvent, ConnectRequest, ServiceRequest
from emulator.cm.gsi import GsiQueuePair
from emulator.cm.manager import CmOptions, ConnectionManager
from emulator.cm.rendezvous import address_book
from emulator.devices.event_queue import EventQueue
from emulator.devices.fabric import Closable, finalize
from emulator.devices.port import Port

Sink = Callable[[CmEvent], None]

_KICK = -1
"""The wake-up token that makes the thread check its timers."""
_AWAKE = 0
"""``_sleep_until`` while the thread runs: no deadline is earlier, so no wake-up is sent."""
_MS = 1_000_000
_IDLE_MS = 1000
"""The thread's longest sleep, after which it checks that the port is still open."""
_EXIT_WAIT_S = 1.5
"""The longest delay of the process's exit for unanswered DREQs."""
_POLL_S = 0.01
_FIRST_TO_FINISH = 100
_DEFAULTS = CmOptions()


class CmService:
    """Connection management of one port."""

    def __init__(self, port: Port, options: CmOptions = _DEFAULTS) -> None:
        self.port = port
        self.pd_number = port.new_pd()
        """The protection domain that all its consumers share."""
        self.addresses = address_book(gids_are_addresses=port.config.gids_are_addresses)
        """Finds the port that serves an IP address."""
        self.rng = random.Random(secrets.randbits(64))
        self.listeners: dict[int, Sink] = {}
        """Listener id -> callback for its requests."""
        self.consumers: dict[int, Sink] = {}
        """Communication id -> callback for its events."""
        self._manager = ConnectionManager(self.rng, options)
        self._lock = threading.RLock()
        self._owner = 0
        self._to_close: deque[Closable] = deque()
        self._sleep_until = _AWAKE
        self._gsi = GsiQueuePair(port.nic, self.pd_number)
        self._wakeups: EventQueue[int] = EventQueue()
        port.channels[self._gsi.cq] = self._wakeups
        self._thread = threading.Thread(
            target=self._run, name=f"rdma cm {port.device.name}", daemon=True
        )
        port.at_close.append(self._end)
        self._thread.start()

    @staticmethod
    def now() -> int:
        """Return the time on the manager's clock, ns."""
        return time.monotonic_ns()

    @contextmanager
    def manager(self) -> Iterator[ConnectionManager]:
        """Lock and yield the manager; on exit, send its MADs and deliver its events."""
        with self._lock:
            before, self._owner = self._owner, threading.get_ident()
            try:
                yield self._manager
            finally:
                self._flush()
                self._owner = before

    def is_held_here(self) -> bool:
        """Whether this thread is inside ``manager`` now."""
        return self._owner == threading.get_ident()

    def finish(self) -> None:
        """Wait until all DREQs are answered, at most ``_EXIT_WAIT_S``."""
        end = time.monotonic() + _EXIT_WAIT_S
        while self.port.is_open and self._thread.is_alive() and time.monotonic() < end:
            with self._lock:
                if not self._manager.owes_messages():
                    return
            time.sleep(_POLL_S)

    def bury(self, dead: Closable) -> None:
        """Have the service's thread close an object that cannot be closed inside ``manager``."""
        self._to_close.append(dead)
        self._wakeups.put(_KICK)

    def _flush(self) -> None:
        self._gsi.send(self._manager.take_mads())
        for event in self._manager.take_events():
            if isinstance(event, ConnectRequest | ServiceRequest):
                sink = self.listeners.get(event.listener)
            else:
                sink = self.consumers.get(event.comm_id)
            if sink is not None:
                sink(event)
        if self._manager.next_deadline() < self._sleep_until:
            self._wakeups.put(_KICK)

    # The thread

    def _end(self) -> None:
        """Wake and join the thread after the port has closed."""
        self._wakeups.put(_KICK)
        if threading.current_thread() is not self._thread:
            self._thread.join()

    def _run(self) -> None:
        poll = select.poll()
        poll.register(self._wakeups.fd, select.POLLIN)
        while self.port.is_open:
            timeout_ms = self._work()
            while self._to_close:
                finalize(self._to_close.popleft())
            if poll.poll(timeout_ms):
                self._wakeups.get()
        self._wakeups.close()

    def _work(self) -> int:
        """Handle received MADs and timers; return how long the thread may sleep, ms."""
        # Arm first: later MADs wake the thread, and earlier ones are polled below.
        self._gsi.arm()
        with self.manager() as manager:
            now = self.now()
            while arrived := self._gsi.receive():
                for gid, mad in arrived:
                    manager.receive(gid, mad, now)
            manager.advance(now)
            self._sleep_until = _AWAKE
        with self._lock:
            now = self.now()
            self._sleep_until = min(self._manager.next_deadline(), now + _IDLE_MS * _MS)
            return max(0, -(-(self._sleep_until - now) // _MS))


_lock = threading.Lock()
_services: dict[Port, CmService] = {}
_finishes_in = 0
"""Id of the process that has registered ``_finish_all`` as a finaliser."""


def service_of(port: Port) -> CmService:
    """Return a port's service, and start it on first use."""
    with _lock:
        for closed in [one for one in _services if not one.is_open]:
            del _services[closed]
        if port not in _services:
            _services[port] = CmService(port)
            _finish_at_exit()
        return _services[port]


def finish_service(port: Port) -> None:
    """Wait briefly for the answers to a port's DREQs, before the port closes."""
    with _lock:
        service = _services.pop(port, None)
    if service is not None:
        service.finish()


def _finish_at_exit() -> None:
    """Delay the exit for DREQ retries, which Linux would do after the exit. A child of
    multiprocessing runs only its own finalisers, not its parent's or those of ``atexit``."""
    global _finishes_in
    if _finishes_in != os.getpid():
        _finishes_in = os.getpid()
        Finalize(None, _finish_all, exitpriority=_FIRST_TO_FINISH)


def _finish_all() -> None:
    for service in list(_services.values()):
        service.finish()


def _after_fork_in_child() -> None:
    """Replace the lock; the child's ports start their own services."""
    global _lock
    _lock = threading.Lock()


os.register_at_fork(after_in_child=_after_fork_in_child)
atexit.register(_finish_all)
