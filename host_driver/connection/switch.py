"""The switch below every client: a call goes to the session, and in an outage to the pool."""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.interrupts import defers_signals
from host_driver.connection.forking import why_left
from host_driver.connection.session import Session
from host_driver.fallback.config import FallbackHealth
from host_driver.fallback.pool import HostPool
from host_driver.operations.base import Operation
from kvlane import errors

LOSSES = (
    errors.AgentUnreachableError,
    errors.DeadlineError,
    errors.DrainingError,
    errors.SessionError,
    errors.TransferError,
    errors.VerbsError,
)
"""The errors that begin an outage. All others reach the caller."""
RETURNED: Any = object()
"""Stands for a result if the outage has ended before the pool was asked."""
Call = Callable[..., Operation[Any]]
"""A method of ``Session``. In an outage, the pool's method of the same name answers."""
_logger = logging.getLogger(__name__)


class CallersMemory(Protocol):
    """The registered memory of a connection; see ``Registrations``."""

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Return zeroed registered memory."""

    def register(self, memory: Any) -> None:
        """Register the caller's memory."""

    def forget(self, memory: Any) -> Any:
        """Keep new calls from using memory; return the argument of ``release``."""

    def release(self, region: Any) -> None:
        """Wait until no transfer touches the memory."""


class Switch:
    """``session`` is None during an outage. ``lock`` guards its changes, the pool and the health.

    Only a ``Supervisor`` ends an outage. Without one there are no ``losses``: the first session
    stays, and all its errors reach the callers.
    """

    def __init__(self, memory: CallersMemory, end: Callable[[bool], None]) -> None:
        """``end`` closes the connection; its argument says whether to tell the agent."""
        self.memory, self.end = memory, end
        self.session: Session | None = None
        self.candidate: Session | None = None
        """The supervisor's session, until it is given up. It may still have to earn trust."""
        self.pipeline = ""
        self.losses: tuple[type[errors.KvlaneError], ...] = ()
        self.pool: HostPool | None = None
        """None if calls fail in an outage."""
        self.health = FallbackHealth()
        self.lock = threading.RLock()
        self.wake = threading.Event()
        """Ends the supervisor's present wait."""
        self.why_closed = ""
        self.ties: weakref.WeakSet[SessionTie] = weakref.WeakSet()

    @classmethod
    def over(cls, session: Session) -> Switch:
        """Return the switch of a connection that ends with its session."""
        switch = cls(session.memory, lambda tells: session.close(tell_agent=tells))
        switch.use(session)
        return switch

    def use(self, session: Session) -> None:
        """Send all further calls to a session."""
        self.session, self.pipeline = session, session.pipeline

    @defers_signals
    def give_up(self, session: Session, reason: BaseException | str) -> None:
        """Send no more calls to a session."""
        cause = errors.cause_in(reason)  # the remedy is for a program that must reconnect itself
        with self.lock:
            if self.candidate is session:
                self.candidate, self.health.reason = None, cause
            if self.session is session:
                self.session = None
                if self.pool is not None:
                    self.pool.quantised_type = session.quantised_type
                self.health.outages += 1
                self.wake.set()
                # As text: a kept record would keep the call's buffers through the traceback.
                _logger.warning("kvlane: going on without the agent: %s", cause)

    @defers_signals
    def begin_host_call(self) -> HostPool:
        """Count a call of the outage, or raise if the connection takes none."""
        with self.lock:
            self.require_open()
            self.health.host_calls += 1
        if self.pool is None:
            raise self._outage()
        return self.pool

    @defers_signals
    def ask_pool(self, call: Call, *arguments: Any, **options: Any) -> Any:
        """Return the pool's answer, or ``RETURNED``."""
        with self.lock:
            if self.session is not None:
                return RETURNED
            if (answer := getattr(self.begin_host_call(), call.__name__, None)) is None:
                raise self._outage()
            return answer(*arguments, **options)

    def needed_session(self) -> Session:
        """Return the session for a call that the host cannot answer."""
        self.require_open()
        if (session := self.session) is None:
            raise self._outage()
        return session

    def require_open(self) -> None:
        """Raise ``SessionError`` if the connection is closed."""
        if self.why_closed:
            raise errors.SessionError(self.why_closed)
        if not self.losses and self.session is not None:
            self.session.require_open()

    def leave_to_parent(self) -> None:
        """Make every call of a forked child fail."""
        self.lock, self.wake = threading.RLock(), threading.Event()
        self.session, self.why_closed = None, why_left()

    def _outage(self) -> errors.KvlaneError:
        return errors.AgentUnreachableError(f"the agent is away ({self.health.reason}); try later")


class SessionTie:
    """Keeps a conversation on its session while the connection moves to another member.

    A draft lives in its session, so the supervisor leaves that open while it ``is_needed``.
    """

    def __init__(self, switch: Switch) -> None:
        self._switch, self._calls = switch, 0
        self.session: Session | None = None
        self.has_draft = False
        with switch.lock:
            switch.ties.add(self)

    @property
    def is_needed(self) -> bool:
        """True during a call, and between the calls of a draft."""
        return bool(self._calls or self.has_draft)

    def needed_session(self) -> Session:
        """Return the tied session while it is needed and works, and else the connection's."""
        session = self.session
        if not (session and self.is_needed and session.is_left and session.why_ended() is None):
            session = self._switch.needed_session()
            self.session = session if self.is_needed else None
        return session

    @contextmanager
    def held(self) -> Iterator[None]:
        """Make all calls inside on one session, unless that fails."""
        with self._switch.lock:
            self._calls += 1
        try:
            yield
        finally:
            with self._switch.lock:
                self._calls -= 1
                self.session = self.session if self.is_needed else None
