"""A region of virtual addresses, which its owner maps to ordinary memory for one command."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from kvlane.transport.tcp._region_kernels import ROW_BITS, WINDOW_START
from kvlane.transport.tcp.records import RANGE

if TYPE_CHECKING:
    from kvlane.transport.tcp.queue_pair import TcpQp

MOST_ROWS = WINDOW_START >> ROW_BITS


class _Sibling(Protocol):
    """A device of another thread, which has the same regions."""

    window: Window | None

    def hold(self) -> AbstractContextManager[object]:
        """Keep its thread from running."""


class Window:
    """The region that a peer is told of, and the table of its mappings.

    Whoever changes ``mappings`` holds the device. A row with the length 0 maps nothing.
    """

    addr = length = WINDOW_START

    def __init__(
        self, key: int, rows: int, qps: Mapping[bytes, TcpQp], siblings: Sequence[_Sibling]
    ) -> None:
        """A region without access reserves ``key``. The ``siblings`` copy rows of this window."""
        assert 0 < rows <= MOST_ROWS
        self.lkey = self.rkey = key
        self.mappings = np.zeros(rows, RANGE)
        self._qps, self._siblings = qps, siblings

    def close(self) -> None:
        """Do nothing: a window ends with its device."""

    def move(self, rows: NDArray[np.intp], addresses: NDArray[np.int64]) -> None:
        """Point mappings, and the frames that are under way in them, at other memory.

        The caller holds the device, and has copied the bytes that the peer may read.
        """
        distances = addresses - self.mappings["address"][rows]
        by_key = dict(zip(self.mappings["key"][rows].tolist(), distances.tolist(), strict=True))
        self.mappings["address"][rows] = addresses
        for qp in self._qps.values():
            qp.shift_payload(by_key)
        # A sibling that copies a row meanwhile has one of the two addresses, and moves from that.
        for sibling in self._siblings:
            with sibling.hold():
                assert sibling.window is not None
                is_mapped = sibling.window.mappings["length"][rows] != 0
                sibling.window.move(rows[is_mapped], addresses[is_mapped])


@runtime_checkable
class WindowDevice(Protocol):
    """A device that reaches any memory of its process, because that process copies for it."""

    def open_window(self, rows: int) -> Window:
        """Make the device's one window, with room for ``rows`` mappings."""
