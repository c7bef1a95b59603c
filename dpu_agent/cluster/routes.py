"""Keep the want board's view of the directory and of the members up to date."""

from __future__ import annotations

import asyncio

import numpy as np

from dpu_agent.data._want_kernels import use_directory
from dpu_agent.data.wants import WantBoard
from kvlane.cluster.limits import FETCH_BYTES, MS, WANT_KEYS
from kvlane.cluster.node import Node

_REFRESH_S = 0.1


class Routes:
    """The board's updater, on the member's loop. A stale board costs a want in vain."""

    def __init__(self, node: Node, board: WantBoard) -> None:
        self._node, self.board = node, board
        block_bytes = node.roster.me.member.block_bytes
        board.record["most_keys"] = min(WANT_KEYS, max(FETCH_BYTES // block_bytes, 1))
        self.open: set[tuple[int, int]] = set()
        """The holder's boot number and the owner of each route that the fetcher has opened."""
        node.has_route = lambda boot, owner: (boot, owner) in self.open
        node.directory.table.on_rebuild = self.refresh

    async def follow(self) -> None:
        """Refresh the board while any route is open."""
        while True:
            await asyncio.sleep(_REFRESH_S)
            if self.open or self.board.directory is not None:
                self.refresh()

    def refresh(self) -> None:
        """Show lanes the present table, holders and time limits."""
        node, board, around = self._node, self.board, self._node.around()
        table = node.directory.table
        words = table.words if around.is_mirror and self.open else None
        if words is not None:
            boots, costs = node.directory.costs(node.roster.me, around.distance)
            board.boots[: len(boots)], board.costs[: len(costs)] = boots.view(np.int64), costs
        board.record["stall_ns"] = node.answer_timeout_ns
        board.record["patience_ns"] = node.settings.call_timeout_ms * MS // 2
        if words is not board.directory:
            place = (0, 0) if words is None else (int(words.ctypes.data), len(words))
            use_directory(board.address, *place, table.secret)
            board.directory = words
