"""The RETRIEVEs that fetch one block whose length the caller does not know."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
from numpy.typing import NDArray

from host_driver.results import RetrieveResult
from kvlane.base.system.anonymous_pages import advise_huge_pages
from kvlane.capsule import KeyStatus
from kvlane.errors import TransferError

_SMALL_BYTES = 1 << 20
"""The first buffer for a block of unknown length. Longer blocks arrive in their ``bytes``."""
_OK, _BAD_LENGTH = KeyStatus.OK.value, KeyStatus.BAD_LENGTH.value


class LastBlock:
    """The length of the block that a connection has fetched last, and so expects next."""

    nbytes = 0


class WholeBlock:
    """Offers a buffer, and a larger one if the agent answers with the block's length."""

    def __init__(self, block_bytes: int, last: LastBlock) -> None:
        """``block_bytes`` is the namespace's, or 0."""
        self._last = last
        self._offer(block_bytes or max(last.nbytes, _SMALL_BYTES))
        self.is_open = True
        self.block: bytes | None = None

    def take(self, result: RetrieveResult) -> None:
        """Take the result of a RETRIEVE into ``buffer``, or raise ``TransferError``."""
        status, length = result.statuses.item(), result.lengths.item()
        if status == _BAD_LENGTH and length > self.buffer.size:
            self._offer(length)
            return
        self.is_open = False
        self._last.nbytes = length if status == _OK else 0
        if status == _OK:
            self.block = self._large[:length] or self.buffer[0, :length].tobytes()
        elif status != KeyStatus.NOT_FOUND:
            raise TransferError(f"the block has not come: {result!r}")

    def _offer(self, nbytes: int) -> None:
        if nbytes <= _SMALL_BYTES:
            self._large, self.buffer = b"", np.empty((1, nbytes), np.uint8)
        else:
            self._large = bytes(nbytes)  # zeroed, which costs nothing where its pages are new
            self.buffer = _writable_row(self._large)


def _writable_row(unshared: bytes) -> NDArray[np.uint8]:
    """View new ``bytes``, which nobody has read yet, as a writable row that keeps them alive."""
    interface = np.frombuffer(unshared, np.uint8).reshape(1, -1).__array_interface__
    address = interface["data"][0]
    advise_huge_pages(address, len(unshared))
    interface["data"] = address, False  # not read-only
    return np.asarray(SimpleNamespace(__array_interface__=interface, owner=unshared))
