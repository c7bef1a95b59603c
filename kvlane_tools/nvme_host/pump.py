"""Verbs for a protocol in Python, which pays for each completion and not for each packet."""

from __future__ import annotations

import struct
from itertools import starmap
from typing import Any

import numpy as np

from kvlane.errors import VerbsError
from kvlane.kernels.native.calls import PROTOTYPE
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.calls import FAULT
from kvlane.transport.verbs.protocols import CompletionQueue, Device, QueuePair
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC
from kvlane_tools.nvme_host._pump_kernels import IDLE, PUMPING, pump

Row = tuple[int, ...]
"""A work request or a completion, in the order of its record's fields."""
SEND_ROW, RECEIVE_ROW, COMPLETION_ROW = (
    struct.Struct(f"{record.itemsize // 8}q") for record in (SEND_WR, RECV_WR, WC)
)
_BATCH = 64


class Pump:
    """Drives a device for one completion queue, in one thread. Errors are ``VerbsError``."""

    def __init__(self, device: Device, cq: CompletionQueue) -> None:
        self._device, self._calls = device, device.calls
        self._state = np.array([(cq.handle, 0)], PUMPING)
        self._state_at: Address[Any] = Address(self._state.ctypes.data)
        self._post_send = PROTOTYPE(self._calls.post_send)
        self._post_recv = PROTOTYPE(self._calls.post_recv)
        self._rows = np.zeros(_BATCH, WC)
        self._address: Address[Any] = Address(self._rows.ctypes.data)
        self.turn(0)  # loads the kernel

    def turn(self, spin_ns: int) -> list[Row] | None:
        """Return the completions of a short turn; None if there was no work for ``spin_ns``."""
        with self._device.hold():
            count = pump(self._calls, self._state_at, self._address, _BATCH, spin_ns)
            if count == FAULT:
                raise self._fault()
        rows: list[Row] | None = None if count == IDLE else self._rows[:count].tolist()
        return rows

    def post(self, qp: QueuePair, receives: list[Row], sends: list[Row]) -> None:
        """Post receives, and then sends."""
        for verb, row, rows in (
            (self._post_recv, RECEIVE_ROW, receives),
            (self._post_send, SEND_ROW, sends),
        ):
            if rows:
                records = np.frombuffer(b"".join(starmap(row.pack, rows)), np.uint8)
                with self._device.hold():
                    if verb(self._calls.context, qp.handle, records.ctypes.data, len(rows)):
                        raise self._fault()

    def _fault(self) -> BaseException:
        return self._device.take_fault() or VerbsError("the queue is full; post fewer requests")
