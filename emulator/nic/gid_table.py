"""The GID table that programs see. Each row leads to one of the GIDs that packets carry."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from typing import NamedTuple


class GidRow(NamedTuple):
    """An entry of a GID table."""

    gid: bytes
    interface: str = "lo"
    wire_index: int = 0
    """The index among the link's GIDs of the source that packets carry."""
    is_roce_v2: bool = True

    def interface_index(self) -> int:
        """Return Linux's number of the interface, or 0 if that has gone."""
        try:
            return socket.if_nametoindex(self.interface)
        except OSError:
            return 0


class GidTable:
    """Rows by index. The table has room for all rows twice, so that they can move."""

    def __init__(self, rows: Sequence[GidRow], least_length: int = 0) -> None:
        self.rows = dict(enumerate(rows))
        self.rows_in_reach = 2 * len(rows)
        self.length = max(least_length, self.rows_in_reach)

    def move(self) -> None:
        """Put the rows behind their first places, or back there.

        Linux does so when an address returns while queue pairs still hold its former row.
        """
        first = 0 if min(self.rows) else len(self.rows)
        self.rows = dict(enumerate(self.rows.values(), first))

    def index_of(self, wire_index: int) -> int:
        """Return the first row for RoCE v2 that leads to one of the link's GIDs."""
        rows = self.rows.items()
        return next(index for index, row in rows if row.is_roce_v2 and row.wire_index == wire_index)
