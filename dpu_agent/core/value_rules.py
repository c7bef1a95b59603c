"""NVMe values, as backups know them. ``features.values`` has the rules."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.stamps import Stamps
from dpu_agent.core.block_entries import Entries
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray

HaveOvertaken = Callable[[Entries], Mask]
"""Returns which of a backup's values a host has overwritten while the restore runs."""


class KnownValues(Protocol):
    """Recognises the values of the namespaces that were known at one moment."""

    raw: bytes
    """The form in which a manifest keeps it."""

    def places_among(self, blocks: KeyArray) -> tuple[NDArray[np.intp], NDArray[np.uint8]]:
        """Return the rows of the blocks that hold values, and for each all blocks of its key."""


class ValueRestore(Protocol):
    """The values of one restore; for that restore's threads."""

    @property
    def present(self) -> int:
        """The values that the last walk has left out, because their keys have one."""

    @property
    def outdated(self) -> int:
        """The values that it has left out, because their keys may have changed."""

    @property
    def remedy(self) -> str:
        """The advice for the outdated values, if there are any."""

    @property
    def only_cached(self) -> int:
        """The present values that could not be made persistent."""

    def adopt_namespaces(self) -> None:
        """Remember the backup's namespaces, before its first value arrives."""

    def begin_walk(self) -> None:
        """Count anew, for another walk over the backup."""

    def choose(
        self, saved: Entries, stamps_of: Callable[[Entries], Stamps], *, persists: bool
    ) -> Entries:
        """Return entries with their new stamps, without the values that could erase newer ones.

        ``stamps_of`` gives the stamps of restored blocks. With ``persists``, the present values of
        persistent keys become persistent too.
        """

    def watch(self, entries: Entries) -> HaveOvertaken:
        """Return the check for some chosen entries while they are copied."""


@runtime_checkable
class ValueRules(Protocol):
    """Any thread may call."""

    def known(self) -> KnownValues:
        """Return the namespaces of the agent and of its cluster, served or not."""

    def newest_of(self, stamps: Stamps) -> int:
        """Return the index of a key's newest block. The stamps are in the order of its places."""

    def begin_restore(
        self, known: bytes, blocks: Iterable[KeyArray], advance: Advance, *, undoes_stores: bool
    ) -> ValueRestore:
        """Begin with a backup's ``KnownValues.raw`` and its keys, which are read only if needed."""
