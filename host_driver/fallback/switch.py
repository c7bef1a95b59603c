"""The switch between agent and pool, which the callers share with the supervisor's thread."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Any

from host_driver.client import Dpu
from host_driver.connection.forking import belongs_to_this_process, why_left
from host_driver.connection.session import Session
from host_driver.fallback.config import FallbackConfig, FallbackHealth
from host_driver.fallback.pool import HostPool
from host_driver.sync import SyncDpu
from kvlane import errors
from kvlane.namespace import Namespace

LOSSES = (
    errors.AgentUnreachableError,
    errors.DeadlineError,
    errors.DrainingError,
    errors.SessionError,
    errors.TransferError,
    errors.VerbsError,
)
"""The errors that begin an outage. All others reach the caller."""
RETURNED = object()
"""Stands for a result if the outage has ended before the pool was asked."""
_logger = logging.getLogger(__name__)


class AgentRoute:
    """One session with both its clients."""

    def __init__(self, session: Session, root: bytes) -> None:
        self.session = session
        self.blocking, self.awaited = SyncDpu(session, root), Dpu(session, root)
        self.is_given_up = False
        self.was_trusted = False


class FallbackSwitch:
    """``route`` is None during an outage. ``lock`` guards its changes, the pool and the health."""

    def __init__(self, config: FallbackConfig, namespace: Namespace) -> None:
        self._fails = config.policy == "fail"
        self.route: AgentRoute | None = None
        self.pool = HostPool(config.pool_bytes if config.policy == "pool" else 0, namespace)
        self.health = FallbackHealth()
        self.lock = threading.RLock()
        self.wake = threading.Event()
        """Ends the supervisor's present wait."""
        self.why_closed = ""
        belongs_to_this_process(self)

    def give_up(self, route: AgentRoute, reason: object) -> None:
        """Send no more calls along a route."""
        with self.lock:
            if not route.is_given_up:
                route.is_given_up, self.health.reason = True, str(reason)
            if self.route is route:
                self.route, self.pool.quantised_type = None, route.session.quantised_type
                self.health.outages += 1
                self.wake.set()
                _logger.warning("kvlane: going on without the agent: %s", reason)

    def begin_host_call(self) -> None:
        """Count a call of the outage, or raise if the connection takes none."""
        with self.lock:
            self.require_open()
            self.health.host_calls += 1
        if self._fails:
            raise self.outage()

    def ask_pool(self, call: Callable[[HostPool], Any]) -> Any:
        """Return the pool's answer, or ``RETURNED``."""
        with self.lock:
            if self.route is not None:
                return RETURNED
            self.begin_host_call()
            return call(self.pool)

    def outage(self) -> errors.KvlaneError:
        """Return the error of a call that needs the agent."""
        return errors.AgentUnreachableError(f"the agent is away ({self.health.reason}); try later")

    def require_open(self) -> None:
        """Raise ``SessionError`` if the connection is closed."""
        if self.why_closed:
            raise errors.SessionError(self.why_closed)

    def leave_to_parent(self) -> None:
        """Make every call of a forked child fail."""
        self.lock, self.wake = threading.RLock(), threading.Event()
        self.route, self.why_closed = None, why_left()
