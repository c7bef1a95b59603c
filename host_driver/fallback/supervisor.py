"""The thread that sends heartbeats, gives a lost session up, and opens the next or a better one."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from host_driver.connection.arguments import Attachment
from host_driver.connection.forking import belongs_to_this_process
from host_driver.connection.opening import Opening, open_session
from host_driver.connection.session import Session
from host_driver.connection.switch import LOSSES, Switch
from host_driver.emulated import is_emulated
from host_driver.fallback.breaker import CircuitBreaker
from host_driver.fallback.config import FallbackConfig
from host_driver.fallback.handover import hand_over
from host_driver.fallback.memory import LastingMemory
from host_driver.fallback.moves import MemberMoves
from host_driver.fallback.pool import HostPool
from host_driver.fallback.rdma_return import RdmaReturn
from host_driver.offload.capabilities import pipeline_root
from host_driver.operations.base import ExistOperation, Operation, TimedKeys
from host_driver.operations.buffers import key_array
from host_driver.operations.typed_buffers import quantised_type
from host_driver.outage_causes import OutageCauses
from kvlane.capsule import HEARTBEAT_KEY
from kvlane.errors import CapacityError, ConfigError, KvlaneError, TransferError
from kvlane.transport.verbs.transports import RDMA

_HOLD_PART, _LONGEST_HOLD_S = 0.1, 0.25
_LONGEST_LOOK_MS = 2000
"""The time that another member has to answer, before this host moves there."""
_HEARTBEAT = TimedKeys(key_array([HEARTBEAT_KEY]), 1 << 62)
"""A heartbeat has no deadline, because the breaker judges it."""
_logger = logging.getLogger(__name__)


def _may_pass(error: KvlaneError) -> bool:
    return isinstance(error, (*LOSSES, CapacityError)) and not isinstance(error, ConfigError)


class Supervisor:
    """Owns the sessions of one connection."""

    def __init__(
        self,
        asked: Attachment,
        config: FallbackConfig,
        memory: LastingMemory,
        timeout_ms: int,
        *,
        accept: Callable[[Session], None] = lambda _session: None,
        may_pass: Callable[[KvlaneError], bool] = _may_pass,
        wait_s: float | None = None,
    ) -> None:
        """Try the agent once, and raise its error unless that ``may_pass``.

        The agent gets ``timeout_ms`` for each call. ``accept`` may refuse a new session by raising.
        After ``wait_s``, the attempt goes on in the background, and its error is only logged.
        """
        self._asked, self._memory, self._accept = asked, memory, accept
        self._beat_s = config.heartbeat_ms / 1000
        control_ms = min(asked.config.control_timeout_ms, timeout_ms)
        self._driver = replace(
            asked.config, operation_timeout_ms=timeout_ms, control_timeout_ms=control_ms
        )
        self._hold_s = min(_HOLD_PART * asked.config.operation_timeout_ms / 1000, _LONGEST_HOLD_S)
        self._breaker = CircuitBreaker(config.missed_beats, config.good_beats)
        self._causes = OutageCauses(_logger)
        self._session: Session | None = None
        self._was_trusted = False
        self._generation = 0
        self.heard_s = math.inf
        """When the last answered heartbeat was sent. It is infinite while no agent can have a block
        of this connection: before the first, and after one whose blocks have ended with it."""
        self.root_key = b""
        self.switch = switch = Switch(memory, lambda _tells: self.close())
        switch.losses, switch.pipeline = LOSSES, asked.config.pipeline
        if config.policy != "fail":
            switch.pool = HostPool(config.pool_bytes * (config.policy == "pool"), asked.namespace)
            switch.pool.quantised_type = quantised_type(asked.namespace, switch.pipeline)
            switch.pool.require_reachable = memory.require_reachable
        self._moves = None
        if not is_emulated(asked.target):
            looking = replace(self._driver, control_timeout_ms=min(control_ms, _LONGEST_LOOK_MS))
            self._moves = MemberMoves(asked.target, looking, switch)
        belongs_to_this_process(switch)
        self._has_tried = threading.Event()
        self._is_awaited = True
        self._refusal: Exception | None = None
        """The first attempt's error, if the constructor must raise it."""
        self._thread = threading.Thread(
            target=self._run, args=(may_pass,), name="kvlane-fallback", daemon=True
        )
        self._start(may_pass, wait_s)

    def close(self) -> None:
        """End the session and the thread. Changes that the agent lacks are lost."""
        switch = self.switch
        with switch.lock:
            if switch.why_closed:
                return
            switch.why_closed, switch.session = "this connection is closed; connect again", None
            if switch.pool is not None:
                switch.pool.clear()
        switch.wake.set()
        if (session := self._session) is not None:
            session.poller.fail(TransferError(switch.why_closed))
        if self._has_tried.is_set():  # a first attempt may compile for a minute, and ends by itself
            self._thread.join()

    def _start(self, may_pass: Callable[[KvlaneError], bool], wait_s: float | None) -> None:
        if wait_s is None:
            self._try_first(may_pass)
        if self._refusal is None:
            self._thread.start()
        try:
            self._has_tried.wait(wait_s)
        except BaseException:
            self.close()
            raise
        with self.switch.lock:
            self._is_awaited = False
            if self._refusal is not None:
                raise self._refusal
            self.root_key = self.root_key or pipeline_root(self._asked.root, self.switch.pipeline)
            if wait_s and not self._has_tried.is_set():
                _logger.warning("kvlane: starting without the agent: still connecting")

    def _try_first(self, may_pass: Callable[[KvlaneError], bool]) -> None:
        """Open the first session, which is trusted at once."""
        switch = self.switch
        try:
            session = self._open()
        except Exception as error:
            with switch.lock:
                switch.health.reason = str(error)
                switch.health.outages = 1
                if isinstance(error, KvlaneError) and may_pass(error):
                    self.root_key = pipeline_root(self._asked.root, switch.pipeline)
                    self._causes.is_new(error)
                    _logger.warning("kvlane: starting without the agent: %s", error)
                elif self._is_awaited:
                    self._refusal = error
                else:
                    self._causes.tell(error)
                self._has_tried.set()
        else:
            with switch.lock:
                if not switch.why_closed:
                    switch.use(session)
                self._has_tried.set()

    def _open(self) -> Session:
        session = self._attach(self._moves.target() if self._moves else self._asked.target)
        self._session = self.switch.candidate = session
        self._was_trusted = False
        if session.generation != self._generation:  # a clear has ended the last session
            self._generation = session.generation
            self._breaker.note_end(was_planned=True)
        if self._moves is not None:
            self._moves.learn(session)
        return session

    def _attach(self, target: str) -> Session:
        tls_names = self._moves.tls_names if self._moves else ()
        return self._adopt(open_session(target, self._asked.namespace, self._driver, tls_names))

    def _adopt(self, session: Session) -> Session:
        try:
            self._accept(session)
            self.heard_s = min(self.heard_s, time.monotonic())
            root_key = pipeline_root(self._asked.root, session.pipeline)
            self.root_key = self.root_key or root_key
            if root_key != self.root_key:
                raise ConfigError(
                    f"the agent's pipeline {session.pipeline!r} rounds blocks differently than "
                    "this connection's keys say; name it in DriverConfig.pipeline"
                )
            self._memory.attach(session)
        except BaseException:
            session.close(tell_agent=False)
            raise
        return session

    def _move(self, former: Session, moves: MemberMoves, target: str) -> bool:
        """Open a session elsewhere, and change over to it."""
        try:
            session = self._attach(target)
        except KvlaneError as error:
            _logger.info("kvlane: staying with %s: %s", former.address, error)
            moves.doubt(target.partition(",")[0])
            return False
        if not self._change_over(former, moves, session):
            moves.doubt(session.address)
            return False
        _logger.info("kvlane: moved from %s to %s", former.address, session.address)
        return True

    def _rdma_opening(self, former: Session) -> Opening:
        tls_names = self._moves.tls_names if self._moves else ()
        return Opening(former.address, self._asked.namespace, self._driver, tls_names, only=RDMA)

    def _return_to_rdma(self, former: Session, moves: MemberMoves, tries: RdmaReturn) -> bool:
        """Take a session by RDMA with the same agent, if one has opened."""
        if not former.lacks_rdma or (session := tries.look()) is None:
            return False
        try:
            self._adopt(session)
        except KvlaneError as error:
            _logger.info("kvlane: staying without RDMA: %s", error)
            return False
        return self._change_over(former, moves, session)

    def _change_over(self, former: Session, moves: MemberMoves, session: Session) -> bool:
        """Send new calls to another session once it has answered one."""
        answered, switch = threading.Event(), self.switch
        with suppress(KvlaneError):
            (heartbeat := ExistOperation(_HEARTBEAT)).when_ended(answered.set)
            session.start(heartbeat, traced=False)
            answered.wait(_LONGEST_LOOK_MS / 1000)
        with switch.lock:
            if is_sound := answered.is_set() and not (heartbeat.error or switch.why_closed):
                self._session = switch.candidate = session
                former.is_left, switch.health.moves = True, switch.health.moves + 1
                if switch.session is former:  # else an outage has begun, and its pool goes first
                    switch.use(session)
        if not is_sound:
            self._close(session)
            return False
        moves.leave(former)
        self._breaker.note_end(was_planned=True)
        return True

    def _run(self, may_pass: Callable[[KvlaneError], bool]) -> None:
        if not self._has_tried.is_set():
            self._try_first(may_pass)
        if self._refusal is None:
            self._supervise()

    def _supervise(self) -> None:
        switch = self.switch
        while not switch.why_closed or self._session is not None:
            try:
                session = self._session or self._open()
            except Exception as error:  # an operator may mend any cause while the program runs
                switch.health.reason = str(error)
                self._causes.tell(error)
                self._rest()
                continue
            try:
                with closing(RdmaReturn(partial(self._rdma_opening, session))) as tries:
                    self._follow(session, tries)
            except Exception as error:
                _logger.debug("the session is given up", exc_info=True)
                if not (self._was_trusted or switch.session or switch.why_closed):
                    self._causes.tell(error)  # the outage goes on, so the switch logs nothing
                switch.give_up(session, error)
            if self._session is session:
                self._end(session)
        if self._moves is not None:
            self._moves.end_left(self._close)

    def _follow(self, session: Session, tries: RdmaReturn) -> None:
        """Count beats until the session is lost or left. A heartbeat goes the way of calls."""
        switch, moves, has_answered = self.switch, self._moves, True
        heartbeat: Operation[Any] | None = None
        sent_s = self.heard_s
        session.on_news = switch.wake.set
        while switch.candidate is session and not switch.why_closed:
            if (error := session.why_ended()) is not None:
                raise error
            drains = session.draining  # a drain that begins during the look gets the next look
            is_alive = has_answered or (drains and not self._breaker.has_tripped)
            may_move = is_alive and switch.session is session
            if (
                moves
                and may_move
                and (to := moves.look(session))
                and self._move(session, moves, to)
            ):
                return
            if moves and may_move and not drains and self._return_to_rdma(session, moves, tries):
                return
            if drains or self._breaker.has_tripped:
                raise TransferError("the agent drains" if drains else "the agent is slow")
            if switch.session is None and self._breaker.trusts:
                hand_over(switch, session, self._hold_s)
            self._was_trusted |= switch.session is session
            answered = session.poller.answered_commands
            if heartbeat is None or heartbeat.ended:
                if heartbeat is not None and not heartbeat.error:
                    self.heard_s = sent_s
                sent_s = time.monotonic()
                session.start(heartbeat := ExistOperation(_HEARTBEAT), traced=False)
            if self._rest():
                # Other answers count too, since a heartbeat may wait behind large transfers.
                self._breaker.note_beat(has_answered := session.poller.answered_commands > answered)

    def _rest(self) -> bool:
        """Wait for one beat; return False if news has ended the wait."""
        if self._moves is not None:
            self._moves.end_left(self._close)
        if not self.switch.why_closed and not self.switch.wake.wait(self._beat_s):
            return True
        self.switch.wake.clear()
        return False

    def _end(self, session: Session) -> None:
        # An agent that drains still answers the calls that are under way.
        until_s = time.monotonic() + self._beat_s
        while session.draining and session.poller.is_busy and time.monotonic() < until_s:
            time.sleep(self._beat_s / 100)
        self._breaker.note_end(was_planned=session.draining)
        if session.is_vanishing:
            self.heard_s = math.inf
        if self._was_trusted:
            self._causes.forget()
        # An agent whose data path is broken may take every session, and hide the others.
        if self._moves is not None and not self._was_trusted:
            self._moves.doubt(session.address)
        self._close(session)
        self._session = None
        if not session.draining:
            self._rest()

    def _close(self, session: Session) -> None:
        try:
            session.poller.fail(TransferError("the session is given up"))
            session.close(tell_agent=False)
        except Exception:
            _logger.exception("kvlane: a lost session could not be closed")
        self._memory.detach(session)
