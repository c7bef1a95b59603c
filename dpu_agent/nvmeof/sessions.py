"""A controller's session with the agent, which is open in all lanes of the target."""

from __future__ import annotations

import itertools
from collections.abc import Callable

from dpu_agent.base.interface import RemoteRegion
from dpu_agent.nvmeof.bridge import BridgeQueuePair, Bridges, NvmeBridge
from dpu_agent.nvmeof.data._value_kernels import BUFFERS_RKEY
from dpu_agent.nvmeof.namespace_values import Values
from kvlane.errors import SessionNotFoundError
from kvlane.transport.verbs.protocols import QpEndpoint

ALL_BUFFERS = RemoteRegion(addr=0, length=1 << 63, rkey=BUFFERS_RKEY)
"""Only the target writes descriptors, and they name its own buffers."""


class BridgeSession:
    """The lanes send its capsules."""

    def __init__(self, token: int, first: NvmeBridge) -> None:
        self.peer, self._first = QpEndpoint(bytes(16), 0, token, 0, 0), first
        self.pairs: dict[NvmeBridge, BridgeQueuePair] = {}
        self.id = 0

    @property
    def is_open(self) -> bool:
        """Whether the agent has not closed it in the first lane."""
        return bool(self.pairs[self._first].record.is_open)

    def begin(self, session_id: int, credits: int, values: Values) -> None:  # noqa: A002
        """Take the agent's answer to the opening."""
        self.id = session_id
        for pair in self.pairs.values():
            record = pair.record
            record.id, record.credit_count = session_id, credits
            if values.member is None:
                record.is_persistent = values.config.persistent
            else:  # which syncs a value when it makes the copies
                record.order = values.member.order_address
            record.places, record.turns = values.key_table.ctypes.data, values.tickets.ctypes.data


class Sessions:
    """The sessions of all controllers; for the first lane's thread."""

    def __init__(self, bridges: Bridges) -> None:
        self._bridges, self._tokens = bridges, itertools.count(1)
        self._opening: dict[int, BridgeSession] = {}
        bridges.on_connect = self._join

    def prepare(self) -> BridgeSession:
        """Return a session that the agent can open with its ``peer``. ``end_opening`` follows."""
        token = next(self._tokens)
        return self._opening.setdefault(token, BridgeSession(token, self._bridges.each[0]))

    def end_opening(self, session: BridgeSession) -> None:
        """Note that the agent has opened or refused a session."""
        del self._opening[session.peer.qp_num]

    def watch(self, session: BridgeSession, on_end: Callable[[], None]) -> None:
        """Call ``on_end`` when the agent closes a session; raise if it has done so already."""
        if not session.is_open:
            raise SessionNotFoundError("the agent has closed the session; connect again")
        session.pairs[self._bridges.each[0]].on_close = on_end

    def _join(self, token: int, pair: BridgeQueuePair) -> None:
        """Each lane calls this from its own thread, perhaps after another has failed to open."""
        if (session := self._opening.get(token)) is not None:
            session.pairs[pair.bridge] = pair
