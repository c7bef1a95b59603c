"""The thread that sends heartbeats, gives a lost session up, and opens the next one."""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import replace
from typing import Any

from host_driver.config import DriverConfig
from host_driver.connection.arguments import Attachment
from host_driver.connection.opening import open_session
from host_driver.emulated import is_emulated, parse_emulated
from host_driver.fallback.breaker import CircuitBreaker
from host_driver.fallback.config import FallbackConfig
from host_driver.fallback.handover import hand_over
from host_driver.fallback.memory import LastingMemory
from host_driver.fallback.switch import LOSSES, AgentRoute, FallbackSwitch
from host_driver.offload.capabilities import pipeline_root
from host_driver.operations.base import Operation
from host_driver.operations.typed_buffers import quantised_type
from host_driver.outage_causes import OutageCauses
from kvlane.capsule import HEARTBEAT_KEY
from kvlane.errors import CapacityError, ConfigError, TransferError

_AGENTS_PART = 0.75
"""The part of a call's deadline that the agent gets. The pool answers in the rest."""
_HOLD_PART, _LONGEST_HOLD_S = 0.1, 0.25
_FROZEN_COPY_MS = 2000
"""The pcie link waits so long for the copy of a frozen peer before it closes."""
_logger = logging.getLogger(__name__)


class Supervisor:
    """Owns the sessions of one connection."""

    def __init__(self, asked: Attachment, config: FallbackConfig) -> None:
        """Try the agent once. Only errors that no retry can mend are raised."""
        self._asked, self._beat_s = asked, config.heartbeat_ms / 1000
        self._target = asked.target
        link = parse_emulated(asked.target).link if is_emulated(asked.target) else ""
        on_pcie = asked.config.device_options.get("link", link) == "pcie"
        self._driver = _for_agent(asked.config, on_pcie)
        self._hold_s = min(_HOLD_PART * asked.config.operation_timeout_ms / 1000, _LONGEST_HOLD_S)
        self._breaker = CircuitBreaker(config.missed_beats, config.good_beats)
        self.switch = switch = FallbackSwitch(config, asked.namespace)
        switch.pool.quantised_type = quantised_type(asked.namespace, asked.config.pipeline)
        self.memory = LastingMemory(asked.config.staging_bytes if on_pcie else None)
        self.root_key = b""
        self._route: AgentRoute | None = None
        self._causes = OutageCauses(_logger)
        try:
            switch.route = self._route = self._open()
        except ConfigError:
            raise
        except (*LOSSES, CapacityError) as error:
            self.root_key = pipeline_root(asked.root, asked.config.pipeline)
            switch.health.reason, switch.health.outages = str(error), 1
            self._causes.is_new(error)
            _logger.warning("kvlane: starting without the agent: %s", error)
        self._thread = threading.Thread(target=self._run, name="kvlane-fallback", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """End the session and the thread. Changes that the agent lacks are lost."""
        switch = self.switch
        with switch.lock:
            if switch.why_closed:
                return
            switch.why_closed, switch.route = "this connection is closed; connect again", None
            switch.pool.clear()
        switch.wake.set()
        if (route := self._route) is not None:
            route.session.poller.fail(TransferError(switch.why_closed))
        self._thread.join()

    def _open(self) -> AgentRoute:
        session = open_session(self._target, self._asked.namespace, self._driver)
        route = AgentRoute(session, self._asked.root)
        try:
            self.root_key = self.root_key or route.blocking.root_key
            if route.blocking.root_key != self.root_key:
                raise ConfigError(
                    f"the agent's pipeline {session.pipeline!r} rounds blocks differently than "
                    "this connection's keys say; name it in DriverConfig.pipeline"
                )
            self.memory.attach(session)
        except BaseException:
            session.close(tell_agent=False)
            raise
        return route

    def _run(self) -> None:
        while not self.switch.why_closed or self._route is not None:
            try:
                self._route = route = self._route or self._open()
            except Exception as error:  # an operator may mend any cause while the program runs
                self.switch.health.reason = str(error)
                self._causes.tell(error)
                self._rest()
                continue
            try:
                self._follow(route)
            except Exception as error:
                _logger.debug("the session is given up", exc_info=True)
                if not (route.was_trusted or self.switch.route or self.switch.why_closed):
                    self._causes.tell(error)  # the outage goes on, so the switch logs nothing
                self.switch.give_up(route, error)
            self._end(route)

    def _follow(self, route: AgentRoute) -> None:
        """Count beats until the session is lost. A heartbeat takes the way that calls take."""
        session, switch = route.session, self.switch
        heartbeat: Operation[Any] | None = None
        session.on_news = switch.wake.set
        while not route.is_given_up and not switch.why_closed:
            if (error := session.why_ended()) is not None:
                raise error
            if session.draining or self._breaker.has_tripped:
                raise TransferError("the agent drains" if session.draining else "the agent is slow")
            if switch.route is None and self._breaker.trusts:
                hand_over(switch, route, self._hold_s)
            route.was_trusted |= switch.route is route
            answered = session.poller.answered_commands
            if heartbeat is None or heartbeat.ended:
                session.start(heartbeat := session.exist([HEARTBEAT_KEY]), traced=False)
            if self._rest():
                # Other answers count too, since a heartbeat may wait behind large transfers.
                self._breaker.note_beat(session.poller.answered_commands > answered)

    def _rest(self) -> bool:
        """Wait for one beat; return False if news has ended the wait."""
        if not self.switch.why_closed and not self.switch.wake.wait(self._beat_s):
            return True
        self.switch.wake.clear()
        return False

    def _end(self, route: AgentRoute) -> None:
        session, until_s = route.session, time.monotonic() + self._beat_s
        while session.draining and session.poller.is_busy and time.monotonic() < until_s:
            time.sleep(self._beat_s / 100)
        self._breaker.note_end(was_planned=session.draining)
        if route.was_trusted:
            self._causes.forget()
        else:
            # An agent whose data path is broken may take every session, and hide the others.
            self._target = _with_last(self._target, session.address)
        try:
            session.poller.fail(TransferError("the session is given up"))
            session.close(tell_agent=False)
        except Exception:
            _logger.exception("kvlane: a lost session could not be closed")
        self.memory.attach(None)
        self._route = None
        if not session.draining:
            self._rest()


def _with_last(target: str, address: str) -> str:
    """Move an address to the end of a target that lists agents."""
    if is_emulated(target):
        return target
    return ",".join(sorted(target.split(","), key=lambda each: each.strip() == address))


def _for_agent(config: DriverConfig, on_pcie: bool) -> DriverConfig:
    """Shorten the timeouts, so that a call that falls back still ends within its deadline."""
    timeout_ms = int(_AGENTS_PART * config.operation_timeout_ms) - on_pcie * _FROZEN_COPY_MS
    if timeout_ms < 1:
        raise ConfigError(
            "operation_timeout_ms leaves the agent no time; on pcie, pass 3000 or more"
        )
    control_ms = min(config.control_timeout_ms, timeout_ms)
    return replace(config, operation_timeout_ms=timeout_ms, control_timeout_ms=control_ms)
