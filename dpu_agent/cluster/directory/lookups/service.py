"""The state of compiled lookups, and the view of the node that they read."""

from __future__ import annotations

import functools
import socket
import struct
from collections import Counter
from typing import Any

import numpy as np

from dpu_agent.base._ticket_kernels import GATE_WORDS
from dpu_agent.cluster.directory.lookups._lookup_kernels import use_view
from dpu_agent.cluster.directory.lookups.records import (
    ADDRESS_WORDS,
    COUNTS,
    SERVICE,
    VIEW,
    Service,
)
from dpu_agent.cluster.protocol.directory.home import zone_number
from dpu_agent.cluster.protocol.directory.lookup import Surroundings
from dpu_agent.cluster.protocol.directory.table import TableView
from dpu_agent.cluster.protocol.node import Node
from dpu_agent.data.remote.wants import HOLDER_NUMBERS, WantBoard
from kvlane.base.settings.config import parse_endpoint
from kvlane.errors import ConfigError
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.records import new_records

_PATIENCE_PART = 3
"""A question gets as long as one try of a search, which repeats it if it was lost."""


@functools.lru_cache(maxsize=4096)
def _socket_address(address: str) -> bytes:
    """Return a ``struct sockaddr``, or zeros for an address that is not numeric."""
    try:
        host, port = parse_endpoint(address)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        flow = bytes(4 if family == socket.AF_INET6 else 0)
        packed = struct.pack("H", family) + struct.pack(">H", port) + flow
        packed += socket.inet_pton(family, host)
    except (OSError, ConfigError):
        packed = b""
    return packed.ljust(8 * ADDRESS_WORDS, b"\0")


class LookupService:
    """Lives on the agent's loop. ``follow`` must run before any kernel reads ``address``."""

    def __init__(self, node: Node, board: WantBoard) -> None:
        self._node, self._board = node, board
        self._records = new_records(SERVICE, 1)
        self.record: Any = self._records[0]
        self.address: Address[Service] = Address(self._records.ctypes.data)
        self._gate, self._costs = np.zeros(GATE_WORDS, np.int64), np.full(HOLDER_NUMBERS, -1)
        self.record["gate"], self.record["costs"] = self._gate.ctypes.data, self._costs.ctypes.data
        self.record["board"] = board.address
        self.record["me"] = np.uint64(node.mail.boot).view(np.int64)
        self.record["zone"] = zone_number(node.roster.me.member.zone)
        self._view: Any = np.zeros(1, VIEW)
        self._arrays: dict[str, Any] = {}
        """All that the view points at."""
        self._around: Surroundings | None = None
        self._tables: object = None
        self._secrets: object = None
        self._facts: object = None

    def counts(self) -> Counter[str]:
        """Return the figures, by the names in ``counters.py``."""
        return Counter({name: int(self.record[name]) for name in COUNTS})

    def member_at(self, place: int) -> int:
        """Return the boot number at a place that ``next_question`` has given."""
        return int(self._arrays["members"].view(np.uint64)[place])

    def follow(self, tables: tuple[TableView, TableView], now: int) -> None:
        """Show the kernels the directory and the held keys, and the present members and keys."""
        node, around, ring = self._node, self._node.around(), self._node.mail.ring
        boots, zones = node.directory.holder_arrays()
        doubtful = np.array([*node.requests.shunned(), *node.roster.suspects()], np.uint64)
        numbers = {
            "lacks_entries": node.directory.doubt(0) != frozenset(),
            "patience_ns": node.answer_timeout_ns // _PATIENCE_PART,
            "epoch": ring.epoch,
        }
        facts = boots.tobytes(), doubtful.tobytes(), numbers, ring.secrets
        if facts != self._facts or around is not self._around or tables is not self._tables:
            arrays = {"holder_boots": boots, "holder_zones": zones, "doubtful": doubtful}
            self._publish(around, tables, arrays, numbers)
            self._facts = facts
        is_sure = now >= around.unsure_until
        self._board.record["takes_queries"] = is_sure and node.roster.me.member.answers_lookups

    def _publish(
        self,
        around: Surroundings,
        tables: tuple[TableView, TableView],
        arrays: dict[str, Any],
        numbers: dict[str, int],
    ) -> None:
        """The former view and all that it points at stay until the kernels have the new one."""
        node, view, (directory, held) = self._node, self._view.copy(), tables
        arrays |= {"directory": directory.rows, "held": held.rows}
        if around is not self._around:
            arrays |= self._members(around)
        if (secrets := node.mail.ring.secrets) is not self._secrets:
            rows = b"".join(struct.pack("q", epoch) + secrets[epoch] for epoch in secrets)
            arrays["keys"] = np.frombuffer(rows, np.int64).copy()
            view["keys_serial"] += 1
        for name, array in arrays.items():
            view[name] = array.ctypes.data
        arrays = self._arrays | arrays
        sizes = {
            "directory_words": len(directory.rows),
            "directory_secret": node.directory.table.secret,
            "held_words": len(held.rows),
            "held_secret": node.publisher.held.secret,
            "holder_count": len(arrays["holder_boots"]),
            "member_count": len(arrays["members"]),
            "doubtful_count": len(arrays["doubtful"]),
            "home_count": len(around.placement.members),
            "replicas": around.placement.replicas,
            "key_count": len(secrets),
        }
        for name, number in (numbers | sizes).items():
            view[name] = number
        use_view(self.address, Address(view.ctypes.data))
        self._view, self._arrays, self._tables = view, arrays, tables
        self._around, self._secrets = around, secrets

    def _members(self, around: Surroundings) -> dict[str, Any]:
        able = [each for each in around.roster.by_boot.values() if each.member.answers_lookups]
        boots = np.array([each.boot for each in able], np.uint64).view(np.int64)
        order = boots.argsort()
        addresses = b"".join(_socket_address(able[place].address) for place in order.tolist())
        placement = around.placement
        return {
            "members": boots[order],
            "addresses": np.frombuffer(addresses, np.uint8),
            "home_boots": placement.boots,
            "seeds": placement.seeds,
            "lightness": placement.lightness,
        }
