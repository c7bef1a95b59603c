"""A connection for engines that turns agent failures into misses and reconnects by itself.

An engine can recompute any block, so a failed call returns a fallback value within its deadline.
The link closes the connection first, so no late write reaches memory that the engine has reused.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar

import numpy as np
from numpy.typing import NDArray

from host_driver.config import DriverConfig
from host_driver.integrations.engine_pipeline import require_quantisable, require_same_quantiser
from host_driver.outage_causes import OutageCauses
from host_driver.sync import Begun, SyncDpu, connect_sync
from kvlane.errors import (
    ConfigError,
    KvlaneError,
    NamespaceMismatchError,
    OverQuotaError,
    PermissionDeniedError,
    VersionMismatchError,
)
from kvlane.namespace import Namespace

T = TypeVar("T")

DEFAULT_DEADLINE_MS = 2_000
"""Timeout of one call. An engine computes a few thousand tokens in that time."""
_FIRST_PAUSE_S = 0.1
_LONGEST_PAUSE_S = 5.0
_SETUP_ERRORS = (ConfigError, NamespaceMismatchError, VersionMismatchError)
"""Setup errors, which a retry cannot fix."""

_logger = logging.getLogger(__name__)


@dataclass(slots=True)
class LinkFigures:
    """Counters of a link's connections and calls."""

    connects: int = 0
    calls: int = 0
    failed: int = 0
    """Calls during which the connection was lost."""
    skipped: int = 0
    """Calls made while there was no connection."""


@dataclass(frozen=True, slots=True)
class LinkCall(Generic[T]):
    """A call in progress."""

    ended: bool
    """True if ``result`` will not block."""
    result: Callable[[], T]
    """Waits for the call and returns its value, like ``AgentLink.call``. Call it once."""


class AgentLink:
    """A thread-safe ``SyncDpu`` that survives the loss of its agent."""

    def __init__(
        self,
        target: str,
        namespace: Namespace,
        *,
        salt: bytes = b"",
        config: DriverConfig | None = None,
        deadline_ms: int = DEFAULT_DEADLINE_MS,
    ) -> None:
        """Connect, or keep trying in the background. Only setup errors are raised."""
        self._target, self._namespace, self._salt = target, namespace, salt
        base = config or DriverConfig()
        require_quantisable(namespace, base.pipeline)
        self.pipeline = base.pipeline
        """The steps that stored blocks pass, with those that the last agent has added."""
        self._config = replace(
            base,
            operation_timeout_ms=deadline_ms,
            control_timeout_ms=min(base.control_timeout_ms, deadline_ms),
        )
        self._lock = threading.Lock()
        self._dpu: SyncDpu | None = None
        self._memories: list[Any] = []
        self._closing = threading.Event()
        self._reconnecting: threading.Thread | None = None
        self._refusals: set[str] = set()
        self._causes = OutageCauses(_logger)
        self.figures = LinkFigures()
        try:
            self._connect()
        except _SETUP_ERRORS:
            raise
        except KvlaneError as error:
            self._causes.is_new(error)
            _logger.warning("kvlane: no cache until the agent answers: %s", error)
            self._reconnect()

    @property
    def is_up(self) -> bool:
        """Whether the link is connected, as far as the last call showed."""
        return self._dpu is not None

    def register(self, memory: Any) -> None:
        """Call ``SyncDpu.register`` on this connection and on every later one."""
        with self._lock:
            if self._dpu is not None:
                self._dpu.register(memory)
            self._memories.append(memory)

    def call(self, operation: Callable[[SyncDpu], T], otherwise: T) -> T:
        """Return ``operation(dpu)``, or ``otherwise`` if the agent fails. Raise ``ConfigError``."""
        dpu = self._dpu
        if dpu is None:
            self.figures.skipped += 1
            return otherwise
        self.figures.calls += 1
        return self._attempt(dpu, operation, otherwise)

    def begin(self, operation: Callable[[SyncDpu], Begun[T]]) -> LinkCall[T | None]:
        """Start an operation without waiting. Its result is None if the agent fails."""
        begun = self.call(lambda dpu: (dpu, operation(dpu)), None)
        if begun is None:
            return LinkCall(True, lambda: None)
        dpu, call = begun
        return LinkCall(call.ended, lambda: self._attempt(dpu, lambda _: call.result(), None))

    def rouse(self) -> None:
        """Wake a sleeping agent ahead of a call."""
        dpu = self._dpu
        if dpu is not None:
            try:
                dpu.rouse()
            except KvlaneError as error:
                _logger.debug("kvlane: could not wake the agent: %s", error)

    def _attempt(self, dpu: SyncDpu, operation: Callable[[SyncDpu], T], otherwise: T) -> T:
        try:
            return operation(dpu)
        except ConfigError:
            raise
        except (PermissionDeniedError, OverQuotaError) as error:
            # The session is sound: an engine that may only read keeps its hits.
            self.figures.failed += 1
            if str(error) not in self._refusals:
                self._refusals.add(str(error))
                _logger.warning("kvlane: %s", error)
            return otherwise
        except KvlaneError as error:
            self.figures.failed += 1
            self._give_up(dpu, error)
            return otherwise

    def close(self) -> None:
        """End the connection; no transfer touches any memory when this returns."""
        self._closing.set()
        with self._lock:
            dpu, self._dpu = self._dpu, None
            thread = self._reconnecting
        if dpu is not None:
            dpu.close()
        if thread is not None:
            thread.join()

    def _connect(self) -> None:
        dpu = connect_sync(
            self._target, namespace=self._namespace, salt=self._salt, config=self._config
        )
        try:
            require_same_quantiser(self._config.pipeline, dpu.pipeline)
            self.pipeline = dpu.pipeline
            with self._lock:
                for memory in self._memories:
                    dpu.register(memory)
                if not self._closing.is_set():
                    self._dpu = dpu
                    self.figures.connects += 1
                    self._causes.forget()
                    return
        except Exception:
            dpu.close()
            raise
        dpu.close()

    def _give_up(self, dpu: SyncDpu, error: KvlaneError) -> None:
        with self._lock:
            is_first = self._dpu is dpu
            if is_first:
                self._dpu = None
        # Every failing thread waits here until all transfers have stopped.
        dpu.abandon()
        if is_first:
            _logger.warning("kvlane: the agent is lost; reconnecting: %s", error)
            self._reconnect()

    def _reconnect(self) -> None:
        with self._lock:
            if self._closing.is_set():
                return
            self._reconnecting = threading.Thread(
                target=self._look_for_agent, name="kvlane-reconnect", daemon=True
            )
            self._reconnecting.start()

    def _look_for_agent(self) -> None:
        pause_s = _FIRST_PAUSE_S
        while not self._closing.wait(pause_s):
            try:
                self._connect()
            except Exception as error:
                # Retry after any error: an operator may fix the cause while the engine runs.
                self._causes.tell(error)
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
            else:
                _logger.warning("kvlane: connected to %s again", self._target)
                return


def unbroken(stored: NDArray[np.bool_]) -> int:
    """Count the leading true values. Blocks after a missing one are useless to an engine."""
    return int(np.logical_and.accumulate(stored).sum())
