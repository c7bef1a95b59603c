"""A command that waits while the cluster is searched for its keys."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.data._serve_kernels import ResumedCommand
from kvlane.capsule import KeyArray, Opcode


@dataclass(frozen=True, slots=True)
class DeferredCommand:
    """A lookup that the lane cannot answer, a DELETE, or a STORE that needs copies."""

    opcode: Opcode
    keys: KeyArray
    owner: int
    """The owner of the blocks that its session stores."""
    which: ResumedCommand
    arrived_at: int
    """The time of its arrival, or of its admission by a quota, in nanoseconds."""
    may_want: bool
    """False for the keys of a RETRIEVE that has had its wants."""
    buffer_bytes: int = 0
    """The longest buffer of a STORE or RETRIEVE, which tells how long its blocks may be."""
    checksums: ArrayLike = ()
    """Those of the blocks that a STORE has written; ``UNWRITTEN`` for the keys that existed."""


Holders = NDArray[np.uint64]
"""The boot number of each key's nearest holder, or 0."""

Execute = Callable[[DeferredCommand, Statuses, Holders | None], Future[None]]
"""Makes the lane execute a command, given each key's status on other members, or the holders from
which to want its blocks."""

Defer = Callable[[DeferredCommand, Execute], None]
"""Takes a command from a lane's thread without blocking, and calls ``Execute`` once."""
