"""Keep the compiled code's view of the directory and of the members up to date."""

from __future__ import annotations

import numpy as np

from dpu_agent.cluster.directory.lookups.service import LookupService
from dpu_agent.cluster.protocol.directory.table import TableView
from dpu_agent.cluster.protocol.limits import BUSY_BYTES, BUSY_LOOK_NS, MS
from dpu_agent.cluster.protocol.node import Node
from dpu_agent.data.remote._want_kernels import use_directory
from dpu_agent.data.remote.wants import BOARD, Bell, WantBoard
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.records import new_records

_REFRESH_NS = 100 * MS
_ROUNDS_IN_MEMORY = 4


class LaneBoard(WantBoard):
    """The fetching lanes' part of a board: its lock and its routes."""

    def __init__(self, whole: WantBoard) -> None:
        self._whole = whole
        self._records = new_records(BOARD, 1)
        self.address = Address(self._records.ctypes.data)
        self.record = self._records[0]
        for name in "gate", "routes", "route_count":
            self.record[name] = whole.record[name]

    def add_bell(self, wake_fd: int) -> Address[Bell]:
        """Return a bell that lives as long as the whole board."""
        return self._whole.add_bell(wake_fd)


class Routes:
    """The board's updater. Distances may be stale for a moment, and the holders never."""

    def __init__(self, node: Node, board: WantBoard, capacity_bytes: int) -> None:
        """``capacity_bytes`` is that of the top tier."""
        self._node, self.board = node, board
        board.record["round_bytes"] = capacity_bytes // _ROUNDS_IN_MEMORY
        board.record["block_bytes"] = node.roster.me.member.block_bytes
        self._wanted_bytes, self._look_at = board.routes["wanted_bytes"].copy(), 0
        self._due_at = 0
        self.lookups = LookupService(node, board)
        self._views: tuple[TableView, TableView] | None = None
        node.watch_directory(on_holders=self._outdate, on_rebuild=self._note_rebuild)

    def _outdate(self) -> None:
        self._due_at = 0

    def _note_rebuild(self) -> None:
        self._views, self._due_at = None, 0

    def take_busy(self, now: int) -> set[tuple[int, int]]:
        """Return the holder's boot number and the owner of each route that has lately been busy."""
        if now < self._look_at:
            return set()
        routes, before = self.board.routes, self._wanted_bytes
        self._wanted_bytes, self._look_at = routes["wanted_bytes"].copy(), now + BUSY_LOOK_NS
        busy = routes[self._wanted_bytes - before >= BUSY_BYTES]
        return set(zip(busy["boot"].view(np.uint64).tolist(), busy["owner"].tolist(), strict=True))

    def follow(self, now: int) -> None:
        """Show lanes the present table, holders and limits; call this before the node sends."""
        if now < self._due_at:
            return
        node, board, around = self._node, self.board, self._node.around()
        self._due_at = now + _REFRESH_NS
        if has_all := node.has_whole_directory(now):
            boots, costs = node.directory.costs(node.roster.me, around.distance)
            board.boots[: len(boots)], board.costs[: len(costs)] = boots.view(np.int64), costs
        board.record["stall_ns"] = node.answer_timeout_ns
        board.record["patience_ns"] = node.settings.call_timeout_ms * MS // 2
        table = node.directory.table
        self._views = self._views or (table.view(), node.publisher.held.view())
        self.lookups.follow(self._views, now)
        if (view := self._views[0] if has_all else None) is not board.directory:
            rows, words = (0, 0) if view is None else (view.rows.ctypes.data, len(view.rows))
            use_directory(board.address, Address(rows), words, table.secret)
            board.keep_directory(view)
