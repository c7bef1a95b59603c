"""Transfers of blocks that are larger than staging, which are registered for the call.

A session has a limited number of regions. So one such transfer runs at a time, in the calling
thread, and registers its blocks in lots: the next lot follows when the last is deregistered.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.interrupts import HANDLER_WAIT_S, run_handlers
from host_driver.operations.base import Operation
from host_driver.operations.transfer import Transfer
from host_driver.regions.registrations import Registrations
from host_driver.regions.table import TEMPORARY_REGIONS
from kvlane.base.seams import Clock
from kvlane.capsule import Opcode
from kvlane.errors import DeadlineError, KvlaneError
from kvlane.transport.verbs.enums import AccessFlags

_ACCESS = {
    Opcode.STORE: AccessFlags.REMOTE_READ,
    Opcode.RETRIEVE: AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_WRITE,
}


class OversizedTransfers:
    """Runs the transfers of one session that have oversized blocks. Any thread may call."""

    def __init__(
        self, memory: Registrations, run: Callable[[Operation[Any]], None], clock: Clock
    ) -> None:
        """``run`` drives an operation to its end in the calling thread."""
        self._memory = memory
        self._run = run
        self._clock = clock
        self._busy = threading.Lock()

    def run(self, transfer: Transfer[Any]) -> None:
        """Move all blocks; returns when the transfer has ended, well or not."""
        while not self._busy.acquire(timeout=HANDLER_WAIT_S):
            run_handlers()
            if self._clock() >= transfer.deadline_ns:
                name = transfer.opcode.name
                transfer.give_up(DeadlineError(f"{name} waited for other large ones for too long"))
                return
        try:
            for span in lots(transfer.placement.oversized, TEMPORARY_REGIONS):
                if transfer.is_cancelled:
                    break
                part = self._run_lot(transfer, span)
                if part.error is not None:
                    transfer.note(part.error)
                    break
        except KvlaneError as error:
            transfer.note(error)
        finally:
            self._busy.release()
        transfer.finish()

    def _run_lot(self, transfer: Transfer[Any], span: slice) -> Transfer[Any]:
        placement = transfer.placement
        blocks = placement.blocks.part(span)
        oversized = np.flatnonzero(placement.oversized[span])
        rkeys = placement.rkeys[span].copy()
        regions = self._memory.register_blocks(blocks, oversized, _ACCESS[transfer.opcode])
        try:
            rkeys[oversized] = [region.rkey for region in regions]
            part = transfer.part(span, rkeys)
            part.regions, part.trace = (*transfer.regions, *regions), transfer.trace
            self._memory.announce(part.regions)
            self._run(part)
            return part
        finally:
            self._memory.withdraw(regions)


def lots(oversized: NDArray[np.bool_], size: int) -> Iterator[slice]:
    """Consecutive spans of all items with at most ``size`` oversized ones each."""
    # A small item joins the lot of the last oversized item before it.
    numbers = np.maximum(np.cumsum(oversized) - 1, 0) // size
    starts = [0, *(np.flatnonzero(np.diff(numbers)) + 1).tolist(), len(oversized)]
    for start, stop in pairwise(starts):
        yield slice(start, stop)
