"""The interface of an eviction policy. A policy sees slots, times and key fingerprints only."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from types import ModuleType
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy import _nothing_kernels
from dpu_agent.cache.records import KernelState
from kvlane.kernels.native.calls import exported
from kvlane.kernels.native.records import NULL, Address, Function

SlotArray = NDArray[np.int64]
"""Slot numbers."""

NO_VICTIM = -2
"""The result of ``PolicyCalls.victim`` when the policy has no unpinned slot."""

NOT_WORTH_A_SLOT = 1
"""The result of ``PolicyCalls.missed`` that refuses a block."""

NOT_INTERESTED: Address[Function] = NULL
"""The address of an optional function that a policy lacks: ``asked`` and those after it."""

ANYBODY = 0
"""The owner of all blocks that belong to no tenant with a share."""
NOBODY = -1
"""The owner being served while the agent itself makes room."""

BEGUN, GIVEN_UP, LEAVING, STAYING, TRIMMED, SHORTENED = range(6)
"""Events of ``PolicyCalls.moving``: a slot was reserved for the served owner; the write was
aborted; the block was chosen for demotion; the block stays after all; the reserved slot needs less
room; the published block needs less room. STAYING may also come for a block that is not leaving. A
policy chooses its victims as if the leaving blocks were gone."""
FOLLOWS, RENEWED = 6, 7
"""Events of ``PolicyCalls.moving`` that change recency, but do not count as a use. FOLLOWS: the new
block should leave just before its predecessor, whose slot replaces the units. RENEWED: the block
has just left a higher tier, or a chain hint has named it."""


class PolicyCalls(NamedTuple):
    """A policy's functions by address (``kvlane.kernels.native.calls``), for the store's kernels.

    For a new key the store calls ``missed``, then ``victim`` and ``removed`` until it fits. It
    calls ``inserted`` when the block is published: maybe much later, and never after an abort. Any
    number of ``touched`` and one ``removed`` follow. A policy depends on these calls alone.

    A key is a 62-bit fingerprint (``_index_kernels.identity_of``). An *owner* is a tenant's number,
    or ``ANYBODY``. Room is in the store's *units*; with equal slots a block has one. Unnamed
    arguments are 0. A negative result other than ``NO_VICTIM`` is a fault, such as an exception in
    ``kvlane.kernels.native.calls.Callbacks``; the policy is not called again.
    """

    context: Address[Any]
    """First argument of every function."""
    inserted: Address[Function]
    """(context, slot, key, now ns): a block was published in this slot."""
    touched: Address[Function]
    """(context, slot, now ns): the block was matched or read, here or in a higher tier."""
    removed: Address[Function]
    """(context, slot, 1 if evicted or 0 if deleted): the block has left its slot."""
    missed: Address[Function]
    """(context, key, units): a new block is about to come. ``NOT_WORTH_A_SLOT`` refuses it."""
    victim: Address[Function]
    """(context, address of the slot table, wanted units, after): return the best unpinned slot
    (see ``is_pinned_at``), or ``NO_VICTIM``. The slot stays in the policy until ``removed``.
    ``after`` is 0, or 1 + the previous victim if only that has been pinned since."""
    asked: Address[Function] = NOT_INTERESTED
    """(context, address of keys, count, now ns): a request has this chain. Any ``touched`` and
    ``missed`` calls for its blocks follow."""
    serving: Address[Function] = NOT_INTERESTED
    """(context, owner): later requests, misses, reservations and evictions are for this owner."""
    moving: Address[Function] = NOT_INTERESTED
    """(context, slot, what, units): one of the events from ``BEGUN`` to ``RENEWED``."""
    planned: Address[Function] = NOT_INTERESTED
    """(context, blocks, units), before ``missed``: the store holds about so many blocks of the
    present sizes. A store with equal slots never calls it."""


FORWARDED_CALLS = tuple(name for name in PolicyCalls._fields if name != "serving")
"""The fields that a wrapper copies from the policy inside it."""


class EvictionPolicy(Protocol):
    """Decides which published block to evict next."""

    @property
    def calls(self) -> PolicyCalls:
        """The policy's functions. The addresses are valid as long as the policy lives."""

    def ordered(self) -> SlotArray:
        """Return the policy's slots, the first to evict first. Slow; meant for tests."""

    def take_fault(self) -> BaseException | None:
        """Return the exception of a failed call, if it is known."""


_exported_once = functools.cache(exported)


class CompiledPolicy(KernelState):
    """A state record and a kernel module whose functions are named as in ``PolicyCalls``.
    The module may omit ``missed`` and the optional functions."""

    def __init__(self, kernels: ModuleType, dtype: np.dtype[np.void], **parts: Any) -> None:
        super().__init__(dtype, **parts)
        functions = {"missed": _nothing_kernels.missed, **vars(kernels)}
        names = [name for name in PolicyCalls._fields if name in functions]
        addresses = {name: _exported_once(functions[name]).address for name in names}
        self.calls = PolicyCalls(self.address, **addresses)

    def forward_only_to(self, inner: Sequence[EvictionPolicy]) -> None:
        """Give up ``asked`` and ``planned``, if none of the wrapped policies has them."""
        for name in ("asked", "planned"):
            if all(getattr(policy.calls, name) == NOT_INTERESTED for policy in inner):
                self.calls = self.calls._replace(**{name: NOT_INTERESTED})

    def take_fault(self) -> BaseException | None:
        """Return None, because kernels raise no exceptions."""
        return None
