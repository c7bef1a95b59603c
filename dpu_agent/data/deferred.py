"""A command that waits while the cluster is searched for its keys."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.data._serve_kernels import ResumedCommand
from kvlane.capsule import KeyArray, Opcode


@dataclass(frozen=True, slots=True)
class DeferredCommand:
    """A MATCH, EXIST or RETRIEVE with a key that no tier has, or any DELETE."""

    opcode: Opcode
    keys: KeyArray
    owner: int
    """The owner of the blocks that its session stores."""
    which: ResumedCommand
    arrived_at: int
    """The time of its arrival, or of its admission by a quota, in nanoseconds."""
    may_want: bool
    """False for the keys of a RETRIEVE that has had its want."""
    buffer_bytes: int = 0
    """The longest buffer of a RETRIEVE, which tells how long its blocks may be."""


Execute = Callable[[DeferredCommand, Statuses, int], Future[None]]
"""Makes the lane execute a command, given each key's status on other members, and 0 or the boot
number of the holder from which to want its blocks."""

Defer = Callable[[DeferredCommand, Execute], None]
"""Takes a command from a lane's thread without blocking, and calls ``Execute`` once."""
