"""Follows a cluster for a supervisor: learns the members, and ends the sessions that were left."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import closing
from random import SystemRandom

from host_driver.config import DriverConfig
from host_driver.connection.session import Session
from host_driver.connection.switch import Switch
from host_driver.control import reach_agent
from host_driver.fallback.members import MemberChoice
from kvlane.base.settings.config import parse_endpoint
from kvlane.cluster.v1.cluster_pb2 import ListMembersResponse
from kvlane.errors import KvlaneError
from kvlane.transport.verbs.transports import SHM, transport_of

_LOOK_EVERY_S = 2.0
_LEAST_LINGER_S, _MOST_LINGER_S = 0.2, 600.0
"""A session that was left stays open for the calls under way, and for uncommitted appends."""
_logger = logging.getLogger(__name__)


class MemberMoves:
    """All methods belong to the supervisor's thread."""

    def __init__(self, target: str, config: DriverConfig, switch: Switch) -> None:
        self._choice, self._config, self._switch = (
            MemberChoice(target, SystemRandom()),
            config,
            switch,
        )
        is_local = transport_of(config.verbs, config.device_options) == SHM
        self._learns = self._choice.spreads or not is_local
        self._look_at_s, self._left_at_s = 0.0, dict[Session, float]()
        self._has_listed = False
        self.doubt = self._choice.doubt
        ways_in = self._choice.named if self._choice.spreads else []
        self.tls_names = list(dict.fromkeys(parse_endpoint(each)[0] for each in ways_in))
        """The hosts of a ``cluster://`` target, whose certificate any member may have."""

    def target(self) -> str:
        """The agents to try for a new session, as ``open_session`` takes them."""
        for address in self._choice.named if self._choice.spreads and not self._has_listed else ():
            if (listed := self._ask(address)) is not None:
                self._choice.learn(address, listed)
                self._has_listed = True
                break
        return ",".join(self._choice.addresses())

    def _ask(self, address: str) -> ListMembersResponse | None:
        config = self._config
        try:
            reach = config.control_timeout_ms, config.tls_directory, self.tls_names
            its, offered = reach_agent(address, *reach)
            with closing(its):
                return its.list_members() if "members" in offered.features else None
        except KvlaneError as error:
            _logger.debug("%s lists no nodes: %s", address, error)
            return None

    def learn(self, session: Session) -> bool:
        """Ask a session's agent for the members; return whether it has listed them."""
        if session.list_members is None or not self._learns:
            return False
        self._look_at_s = time.monotonic() + _LOOK_EVERY_S
        try:
            self._choice.learn(session.address, session.list_members())
        except KvlaneError as error:
            _logger.debug("%s lists no nodes: %s", session.address, error)
            return False
        self._has_listed = True
        return True

    def look(self, session: Session) -> str:
        """Learn the members if it is time; return the agents to move to, or nothing."""
        is_due = session.draining or time.monotonic() >= self._look_at_s
        if not (is_due and self.learn(session)):
            return ""
        if session.draining:
            return ",".join(self._choice.others())
        for address in self._choice.better():
            if (listed := self._ask(address)) is None:
                self.doubt(address)
            elif self._choice.moves_to(listed.own):
                return address
        return ""

    def leave(self, session: Session) -> None:
        """Note a session that gets no new calls."""
        self._left_at_s[session] = time.monotonic()

    def end_left(self, end: Callable[[Session], None]) -> None:
        """End the sessions that were left and have no work; after the connection's close, all."""
        with self._switch.lock:
            tied = {tie.session for tie in self._switch.ties if tie.is_needed}
        for session, left_at_s in list(self._left_at_s.items()):
            is_used = session in tied or session.poller.is_busy
            linger_s = _MOST_LINGER_S if is_used else _LEAST_LINGER_S
            is_over = self._switch.why_closed or session.why_ended() is not None
            if is_over or time.monotonic() > left_at_s + linger_s:
                del self._left_at_s[session]
                end(session)
