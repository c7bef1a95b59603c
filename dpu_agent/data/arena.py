"""The memory that holds a tier's blocks."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from kvlane.base.system.anonymous_pages import anonymous_memory
from kvlane.kernels.native.records import NULL, Address, Function

SEEN: Address[Function] = NULL
"""The ``Arena.copier`` of memory that the processor can address directly."""


@dataclass(frozen=True, slots=True)
class Arena:
    """One allocation."""

    buffer: NDArray[np.uint8]
    """Gives the address and size. Never read its bytes unless ``copier`` is ``SEEN``."""
    copier: Address[Function] = SEEN
    """A function (destination, source, bytes, 0) that copies to and from device memory. A
    negative result means failure."""
    owner: object = None
    """An object that must stay alive as long as the buffer."""

    @property
    def address(self) -> Address[bytes]:
        """The address of the first byte."""
        return Address(self.buffer.ctypes.data)


def plain_arena(nbytes: int) -> Arena:
    """Map zeroed, unregistered pages; raise ``OSError`` if there are too few."""
    return Arena(anonymous_memory(nbytes))
