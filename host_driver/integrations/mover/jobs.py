"""The interface between a mover and the loads and saves that it runs."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from host_driver.integrations.sent_transfer import SaveTerms
from host_driver.operations.buffers import Blocks, Positions
from kvlane.capsule import KeyArray
from kvlane.limits import DEFAULT_QUEUE_DEPTH, MAX_KEYS_PER_CAPSULE

Wait = Callable[[], None]
"""Blocks until a device has done some work."""

SLOTS_PER_LINK = 2
"""The batches in flight in each direction: the agent moves one while the host turns the other."""
MOST_BATCH_KEYS = MAX_KEYS_PER_CAPSULE * DEFAULT_QUEUE_DEPTH // (2 * SLOTS_PER_LINK)
"""Saves that wait for room leave half of the credits to loads and lookups."""


@dataclass(slots=True)
class Batch:
    """The arguments of one STORE or RETRIEVE."""

    keys: KeyArray
    blocks: Blocks
    offset: int | None = None
    positions: Positions = None


class Job:
    """A load or a save. One thread opens its batches in order, and settles them in order."""

    is_load = False
    batches = 0
    nbytes = 0
    """The size of a save."""
    terms = SaveTerms()
    request = ""
    """Names the saves that continue each other, if the engine tells."""
    seconds = 0.0
    """The time that the mover's thread has given to it, so jobs that overlap count none twice."""
    has_failed = False
    """True after an exception. The mover then settles no further batch."""
    is_cancelled = False
    """True for a load that nobody waits for. The mover then begins no further batch."""

    def open(self, batch: int, slot: int) -> Batch | None:
        """Prepare a batch, or return None to send no more.

        No other batch of this direction has ``slot`` until it is settled.
        """
        raise NotImplementedError

    def settle(self, batch: int, slot: int, result: Any) -> bool:
        """Take a ``RetrieveResult`` or a ``StoreResult``; return whether to go on."""
        raise NotImplementedError

    def note_progress(self) -> None:
        """Hear that a batch other than the last has ended, and that ``seconds`` covers it."""

    def drain(self) -> None:
        """Wait for the device's copies, after the last batch."""

    def end(self) -> None:
        """Report the job. This is called once, whatever happens, when no batch is in flight."""
        raise NotImplementedError
