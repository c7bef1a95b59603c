"""Simulate a single cache over a trace, under an eviction policy or under Belady's optimum.

A missed block is stored unless the policy refuses it. Prefix hits precede a request's first miss.
As in an agent, a request uses its last block first, and a new block follows its predecessor.
"""

from __future__ import annotations

import heapq

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy.base import FOLLOWS, NOT_INTERESTED, NOT_WORTH_A_SLOT, PolicyCalls
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import keep
from kvlane_tools.planning.accesses import Accesses

FAULT = -1
"""Returned as the hit count when a policy fails to choose a victim."""


@kernel
def _announce(policy: PolicyCalls, accesses: Accesses, first: int, request: int, now: int) -> int:
    """Report a request's chain to the policy, if it wants it."""
    if policy.asked == NOT_INTERESTED:
        return 0
    chain = accesses.keys[accesses.blocks[first : accesses.request_ends[request]]]
    call(policy.asked, policy.context, int(chain.ctypes.data), len(chain), now)
    keep(chain)
    return len(chain)


@kernel
def _follow(
    policy: PolicyCalls, earlier: NDArray[np.int64], slot_of: NDArray[np.int32], slot: int
) -> None:
    """Put a new block behind the last stored one of the ``earlier`` blocks of its chain."""
    if policy.moving == NOT_INTERESTED:
        return
    for block in earlier[::-1]:
        parent = as_int(slot_of[block])
        if parent >= 0 and parent != slot:
            call(policy.moving, policy.context, slot, FOLLOWS, parent)
            return


@kernel
def simulate(
    policy: PolicyCalls, accesses: Accesses, capacity: int, slot_table: int
) -> tuple[int, int]:
    """Return the hits and prefix hits of a cache with ``capacity`` slots."""
    slot_of = np.full(len(accesses.keys), -1, np.int32)
    block_in = np.empty(capacity, np.int32)
    used, hits, prefix_hits, first = 0, 0, 0, 0
    for request in range(len(accesses.request_ends)):
        now = accesses.arrivals_ns[request]
        unbroken = True
        _announce(policy, accesses, first, request, now)
        for block in accesses.blocks[first : accesses.request_ends[request]][::-1]:
            if slot_of[block] >= 0:
                call(policy.touched, policy.context, as_int(slot_of[block]), now, 0)
        for position in range(first, accesses.request_ends[request]):
            block = accesses.blocks[position]
            slot = as_int(slot_of[block])
            if slot >= 0:
                hits += 1
                prefix_hits += 1 if unbroken else 0
                continue
            unbroken = False
            key = accesses.keys[block]
            if call(policy.missed, policy.context, key, 0, 0) == NOT_WORTH_A_SLOT:
                continue
            if used < capacity:
                slot = used
                used += 1
            else:
                slot = call(policy.victim, policy.context, slot_table, 0, 0)
                if not 0 <= slot < capacity:
                    return FAULT, FAULT
                call(policy.removed, policy.context, slot, 1, 0)
                slot_of[block_in[slot]] = -1
            slot_of[block] = slot
            block_in[slot] = block
            call(policy.inserted, policy.context, slot, key, now)
            _follow(policy, accesses.blocks[first:position], slot_of, slot)
        first = accesses.request_ends[request]
    return hits, prefix_hits


@kernel
def _next_uses(accesses: Accesses) -> NDArray[np.int64]:
    """Return the position of each access's next use; a last use gets ``count + position``."""
    count = len(accesses.blocks)
    next_uses = np.empty(count, np.int64)
    upcoming = np.full(len(accesses.keys), -1, np.int64)
    for position in range(count - 1, -1, -1):
        block = accesses.blocks[position]
        following = upcoming[block]
        next_uses[position] = following if following >= 0 else count + position
        upcoming[block] = position
    return next_uses


@kernel
def simulate_belady(accesses: Accesses, capacity: int) -> tuple[int, int]:
    """Return hits and prefix hits of Belady's optimum, which evicts the block needed last."""
    count = len(accesses.blocks)
    next_uses = _next_uses(accesses)
    is_cached = np.zeros(len(accesses.keys), np.bool_)
    # A max-heap of negated positions. Stale entries lie in the past, so they never reach the top.
    farthest = [-next_uses[0] for _ in range(0)]
    used, hits, prefix_hits, first = 0, 0, 0, 0
    for end in accesses.request_ends:
        unbroken = True
        for position in range(first, end):
            block = accesses.blocks[position]
            if is_cached[block]:
                hits += 1
                prefix_hits += 1 if unbroken else 0
            else:
                unbroken = False
                if used == capacity:
                    is_cached[accesses.blocks[-heapq.heappop(farthest) % count]] = False
                else:
                    used += 1
                is_cached[block] = True
            heapq.heappush(farthest, -next_uses[position])
        first = end
    return hits, prefix_hits
