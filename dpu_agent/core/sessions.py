"""The control plane's table of sessions, their namespaces and their watchers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from dpu_agent.base.interface import SessionNews
from dpu_agent.base.refusals import Refusals
from kvlane.errors import (
    CapacityError,
    DrainingError,
    KvlaneError,
    SessionNotFoundError,
    VerbsError,
)
from kvlane.namespace import Namespace

MAX_NAMESPACES = 4096
"""The most namespaces that the agent remembers; they outlive their sessions."""

Watcher = Callable[[SessionNews, str], None]
"""Receives a session's new state and the reason; must not block or raise."""


@contextmanager
def refusal_noted(refusals: Refusals, client_name: str) -> Iterator[None]:
    """Note the error that refuses a session, unless the host then takes another node or path."""
    try:
        yield
    except (DrainingError, VerbsError):
        raise
    except KvlaneError as error:
        refusals.note(f"a session ({error})", f"of {client_name!r}")
        raise


@dataclass(slots=True)
class HostSession:
    """One attached host process."""

    session_id: int
    client_name: str
    namespace: Namespace
    founder: bool
    """True if the agent did not know the namespace before this session."""
    watchers: list[Watcher] = field(default_factory=list)

    def tell(self, news: SessionNews, reason: str) -> None:
        """Pass news to all watchers."""
        for watcher in list(self.watchers):
            watcher(news, reason)


class SessionTable:
    """All sessions and namespaces. The table does no input or output.

    A namespace outlives its sessions, as its blocks do, so that later sessions are compared with
    it. Beyond ``MAX_NAMESPACES`` the table forgets the longest unused one. That is safe because the
    namespace is hashed into the keys: a different one of the same name finds no old block.
    """

    def __init__(self, *, max_sessions: int, id_base: int) -> None:
        """Ids count up from ``id_base + 1``. A new base at every start keeps the hosts of an
        earlier start from closing new sessions."""
        self.max_sessions = max_sessions
        self._next_id = id_base + 1
        self._sessions: dict[int, HostSession] = {}
        self._namespaces: dict[str, Namespace] = {}
        """Ordered by the last attach or detach, oldest first."""
        self.draining = self._is_vanishing = False

    def __len__(self) -> int:
        return len(self._sessions)

    def __contains__(self, session_id: int) -> bool:
        return session_id in self._sessions

    def attach(self, client_name: str, namespace: Namespace) -> HostSession:
        """Add a session.

        Raises ``DrainingError``, ``NamespaceMismatchError`` if the name is known with other fields,
        or ``CapacityError`` if too many sessions or namespaces are in use.
        """
        if self.draining:
            raise DrainingError("the agent is draining and takes no new sessions; use another")
        if len(self._sessions) >= self.max_sessions:
            raise CapacityError(
                f"all {self.max_sessions} sessions are taken; close one, or raise "
                f"sessions.max_sessions of the agent"
            )
        known = self._namespaces.get(namespace.name)
        if known is not None:
            known.require_same(namespace)
        elif len(self._namespaces) >= MAX_NAMESPACES:
            self._forget_longest_unused()
        self._namespaces[namespace.name] = namespace
        self._note_use(namespace.name)
        session = HostSession(self.new_id(), client_name, namespace, founder=known is None)
        self._sessions[session.session_id] = session
        return session

    def new_id(self) -> int:
        """Return an id for a session or a flow."""
        self._next_id += 1
        return self._next_id - 1

    def get(self, session_id: int) -> HostSession:
        """Return an open session, or raise ``SessionNotFoundError``."""
        try:
            return self._sessions[session_id]
        except KeyError:
            raise SessionNotFoundError(
                f"sessions/{session_id} is not open: it was closed, or the agent has "
                f"restarted; open a new one"
            ) from None

    def remove(self, session_id: int) -> HostSession:
        """Remove and return a session, or raise ``SessionNotFoundError``."""
        session = self.get(session_id)
        del self._sessions[session_id]
        self._note_use(session.namespace.name)
        return session

    def abandon(self, session_id: int) -> None:
        """Remove a session that failed to open, and a namespace that no other session has used."""
        session = self._sessions.pop(session_id, None)
        if session is None:
            return
        name = session.namespace.name
        shared = any(other.namespace.name == name for other in self._sessions.values())
        if session.founder and not shared:
            del self._namespaces[name]

    def ids(self) -> list[int]:
        """Open sessions, oldest first."""
        return list(self._sessions)

    def drain(self) -> None:
        """Refuse new sessions from now on, and tell the watchers of the open ones."""
        if not self.draining:
            self.draining = True
            for session in self._sessions.values():
                self.tell_state(session)

    def vanish(self) -> None:
        """Note that all blocks end with the agent. The drain that follows tells the hosts."""
        self._is_vanishing = True

    def tell_state(self, session: HostSession) -> None:
        """Tell a session's watchers of a drain, if there is one."""
        if self._is_vanishing:
            session.tell(SessionNews.VANISHING, "the agent's blocks end with it")
        if self.draining:
            session.tell(SessionNews.DRAINING, "the agent is draining")

    def cancel_drain(self) -> None:
        """Take new sessions again, and tell the watchers of the open ones."""
        if self.draining:
            self.draining = False
            for session in self._sessions.values():
                session.tell(SessionNews.OPEN, "the drain is cancelled")

    def _note_use(self, name: str) -> None:
        """Make a namespace the most recently used."""
        self._namespaces[name] = self._namespaces.pop(name)

    def _forget_longest_unused(self) -> None:
        in_use = {session.namespace.name for session in self._sessions.values()}
        unused = next((name for name in self._namespaces if name not in in_use), None)
        if unused is None:
            raise CapacityError(
                f"all {MAX_NAMESPACES} namespaces that the agent can know have sessions; attach "
                f"to one of them, or close the sessions of another"
            )
        del self._namespaces[unused]

    def namespaces(self) -> list[tuple[Namespace, int]]:
        """Return each known namespace with its number of sessions."""
        counts = dict.fromkeys(self._namespaces, 0)
        for session in self._sessions.values():
            counts[session.namespace.name] += 1
        return [(namespace, counts[name]) for name, namespace in self._namespaces.items()]
