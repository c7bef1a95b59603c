"""Take a cancelled call's buffers out of the window, while its sent commands go on.

Its mappings move to spare memory, with a copy of a STORE's blocks, so the commands take effect and
the session goes on. At a deadline or a failure, the queue pair closes before the call ends instead.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from host_driver.regions.block_kernels import copy_blocks
from kvlane.capsule import Opcode
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane.transport.tcp.window import Window


def move_to_spare(window: Window, sent: NDArray[np.intp], opcode: Opcode) -> NDArray[np.uint8]:
    """Map new memory for the credits in ``sent``, and return it; it must outlive their commands.

    It has a copy of a STORE's blocks. Those of a RETRIEVE land on top of each other.
    """
    rows = (sent[:, None] * MAX_KEYS_PER_CAPSULE + np.arange(MAX_KEYS_PER_CAPSULE)).reshape(-1)
    rows = rows[window.mappings["length"][rows] != 0]
    lengths = window.mappings["length"][rows]
    if opcode is Opcode.STORE:
        spare = np.empty(lengths.sum(), np.uint8)
        addresses = spare.ctypes.data + np.cumsum(lengths) - lengths
        copy_blocks(addresses, window.mappings["address"][rows], lengths)
    else:
        spare = np.empty(lengths.max(initial=0), np.uint8)
        addresses = np.full(len(rows), spare.ctypes.data, np.int64)
    window.move(rows, addresses)
    return spare
