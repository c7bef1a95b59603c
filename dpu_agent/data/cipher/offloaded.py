"""The interface between the data path and a lane's offload server."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.data.cipher.cipher_state import Ciphers
from dpu_agent.data.cipher.key_state import Keyring
from kvlane.capsule import KeyArray
from kvlane.kernels.native.records import Address
from kvlane.limits import MAX_OFFLOAD_THREADS

SPARE_WORKSPACES = 2
"""Workspaces beyond one for each thread: one is filled and one is sent while the others compute."""
DONE_PAIR = -2
"""The slot of a job's target that cipher threads have written. It may have replaced its source."""
BATCH_BUFFERS = 16
OFFLOAD_REQUESTS = (MAX_OFFLOAD_THREADS + SPARE_WORKSPACES) * BATCH_BUFFERS
"""Entries of each send queue that are reserved for the READs and WRITEs of workspaces."""


@dataclass(frozen=True, slots=True)
class OffloadedCommand:
    """A command whose bytes the offload server moves. The arrays are views of its buffers."""

    session_id: int
    opcode: int
    flags: int
    part_offset: int
    keys: KeyArray
    descriptors: NDArray[np.void]
    results: NDArray[np.void]
    slots: NDArray[np.int64]
    post: Callable[[Any, int], None]
    """Posts SEND_WR records for the workspace with this number."""
    finish: Callable[[], None]
    """Gives the command the input MOVED."""
    tenant: str = ""
    step: bytes = b""
    """The packed step of a RETRIEVE that has one."""
    use_ciphers: Callable[[Address[Ciphers], Address[Keyring], int], None] = lambda *_: None
    """Gives the session's later commands to cipher threads; the arguments are those fields."""


class Offloader(Protocol):
    """The offload server as a lane sees it. The lane's thread calls, so no method may block."""

    def take(self, command: OffloadedCommand) -> None:
        """Start moving a command's bytes."""

    def note_transfers(self, workspaces: int) -> None:
        """Go on with the workspaces whose requests have completed, one bit for each."""

    def end_session(self, session_id: int) -> None:
        """Cancel the commands of a session whose queue pair is closed."""
