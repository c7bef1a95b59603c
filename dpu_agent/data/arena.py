"""The memory that holds a tier's blocks."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from kvlane.base.system.anonymous_pages import anonymous_memory

SEEN = 0
"""The ``Arena.copier`` of memory that the processor can address directly."""


@dataclass(frozen=True, slots=True)
class Arena:
    """One allocation."""

    buffer: NDArray[np.uint8]
    """Gives the address and size. Never read its bytes unless ``copier`` is ``SEEN``."""
    copier: int = SEEN
    """Address of a ``kvlane.kernels.native.calls`` function (destination, source, bytes, 0) that
    copies to and from device memory. A negative result means failure."""
    owner: object = None
    """An object that must stay alive as long as the buffer."""

    @property
    def address(self) -> int:
        """The address of the first byte."""
        return int(self.buffer.ctypes.data)


def plain_arena(nbytes: int) -> Arena:
    """Map zeroed, unregistered pages; raise ``OSError`` if there are too few."""
    return Arena(anonymous_memory(nbytes))
