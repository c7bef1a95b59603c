"""Simulate each policy at each capacity over one trace, in parallel."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from functools import partial

from dpu_agent.cache._slot_kernels import new_slot_table
from dpu_agent.cache.policy.base import EvictionPolicy
from dpu_agent.cache.policy.registry import POLICIES, make_policy
from kvlane.base.system.processors import usable_processors
from kvlane.errors import ConfigError
from kvlane_tools.planning._simulation_kernels import FAULT, simulate, simulate_belady
from kvlane_tools.planning.accesses import Accesses

ALL = "all"
BELADY = "belady"
"""The optimal policy, which knows the future."""
UNBOUNDED = "unbounded"
"""A cache that never evicts; its capacity is the number of distinct blocks."""
BOUNDS = (BELADY, UNBOUNDED)

Hits = tuple[int, int]
"""All hits, and the hits before each request's first miss (prefix hits)."""


@dataclass(frozen=True, slots=True)
class PlannedRate:
    """A policy's hits and prefix hits as fractions of all accesses, at one total capacity."""

    policy: str
    capacity_blocks: int
    hit_rate: float
    prefix_hit_rate: float


Done = Callable[[PlannedRate, int], object]
"""A progress callback that receives each result and the total number of results."""


def policy_names(wanted: str) -> list[str]:
    """Parse a comma-separated list, where ``all`` means every policy and both bounds."""
    known = [*sorted(POLICIES), *BOUNDS]
    names = [name.strip() for name in wanted.split(",")]
    unknown = [name for name in names if name not in (*known, ALL)]
    if unknown:
        raise ConfigError(f"unknown policy {unknown[0]!r}; choose from: {ALL}, {', '.join(known)}")
    return known if ALL in names else list(dict.fromkeys(names))


def hits_of(policy: str, accesses: Accesses, capacity_blocks: int) -> Hits:
    """Return the hits of a policy or a bound at one capacity."""
    distinct = len(accesses.keys)
    if policy == UNBOUNDED:
        policy, capacity_blocks = "lru", distinct
    # Slots beyond the number of distinct blocks would only waste memory.
    slots = min(capacity_blocks, distinct)
    if policy == BELADY:
        return simulate_belady(accesses, slots)
    return simulated_hits(make_policy(policy, slots), accesses, slots)


def planned_rate(policy: str, capacity_blocks: int, accesses: Accesses) -> PlannedRate:
    """Return the hit rates of a policy or a bound at one capacity."""
    hits, prefix_hits = hits_of(policy, accesses, capacity_blocks)
    total = len(accesses.blocks) - int(accesses.answer_blocks.sum())
    return PlannedRate(policy, capacity_blocks, hits / total, prefix_hits / total)


def simulated_hits(policy: EvictionPolicy, accesses: Accesses, capacity_blocks: int) -> Hits:
    """Return the hits of a fresh policy object; no slot is ever pinned."""
    table = new_slot_table(capacity_blocks)
    hits, prefix_hits = simulate(policy.calls, accesses, capacity_blocks, int(table.ctypes.data))
    if hits == FAULT:
        raise AssertionError(f"{type(policy).__name__} found none of {capacity_blocks} to evict")
    return int(hits), int(prefix_hits)


def plan_rates(
    accesses: Accesses,
    policies: Sequence[str],
    capacities_blocks: Sequence[int],
    done: Done = lambda _rate, _total: None,
) -> list[PlannedRate]:
    """Return the rates ordered by policy, then capacity, and report each to ``done``."""
    tasks = [
        partial(planned_rate, policy, capacity, accesses)
        for policy in policies
        for capacity in ([len(accesses.keys)] if policy == UNBOUNDED else capacities_blocks)
    ]
    return on_all_processors(tasks, lambda rate: done(rate, len(tasks)))


def on_all_processors[Result](
    tasks: Sequence[Callable[[], Result]], done: Callable[[Result], object] = lambda _result: None
) -> list[Result]:
    """Run tasks in threads (kernels release the GIL), report each to ``done``, keep the order."""
    with ThreadPoolExecutor(max_workers=usable_processors()) as threads:
        futures = [threads.submit(task) for task in tasks]
        try:
            for future in as_completed(futures):
                done(future.result())
        except BaseException:
            threads.shutdown(cancel_futures=True)  # or the exit would wait for all tasks
            raise
    return [future.result() for future in futures]
