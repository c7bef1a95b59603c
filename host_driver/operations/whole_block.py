"""The RETRIEVEs that fetch one block whose length the caller does not know."""

from __future__ import annotations

import numpy as np

from host_driver.results import RetrieveResult
from kvlane.capsule import KeyStatus
from kvlane.errors import TransferError

_FIRST_BYTES = 1 << 20


class WholeBlock:
    """Offers a buffer, and a larger one if the agent answers with the block's length."""

    def __init__(self, block_bytes: int) -> None:
        """``block_bytes`` is the namespace's, or 0."""
        self.buffer = np.empty(block_bytes or _FIRST_BYTES, np.uint8)
        self.is_open = True
        self.block: bytes | None = None

    def take(self, result: RetrieveResult) -> None:
        """Take the result of a RETRIEVE into ``buffer``, or raise ``TransferError``."""
        status = int(result.statuses[0])
        length = int(result.lengths[0])
        if status == KeyStatus.BAD_LENGTH and length > len(self.buffer):
            self.buffer = np.empty(length, np.uint8)
            return
        self.is_open = False
        if status == KeyStatus.OK:
            self.block = self.buffer[:length].tobytes()
        elif status != KeyStatus.NOT_FOUND:
            raise TransferError(f"the block has not come: {result!r}")
