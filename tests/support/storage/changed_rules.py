"""Replace each tier rule in turn, and print whether the agent and the simulator notice."""

from __future__ import annotations

import json

import numpy as np

from dpu_agent.tiers.movers import _rule_kernels as rules
from dpu_agent.tiers.movers._rule_kernels import DROP
from dpu_agent.tiers.movers.mover import Pace
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from kvlane.trace import Request
from kvlane_tools.planning.accesses import flatten
from kvlane_tools.planning.hierarchy import VirtualPrefetch, VirtualTier, run_hierarchy
from tests.support.agent.capsule_host import key_array
from tests.support.storage.tier_rig import Rig

SLOTS = 32
CHANGES = {
    "victims_needed": lambda wanted, free, leaving: max(0, wanted + 8 - free - leaving),
    "victim_fate": lambda *_: DROP,
    "should_promote": lambda *_: False,
    "prefetch_positions": lambda in_upper, _: np.flatnonzero(~in_upper)[:1],
    "most_open": lambda _: 1,
    "may_prefetch": lambda *_: False,
}


def agent() -> object:
    """Overfill the upper tier, then prefetch the oldest blocks."""
    rig = Rig(hot=SLOTS, pace=Pace(PrefetchMode.MATCH))
    for key in range(1, SLOTS + 8):
        rig.store(key)
        rig.step()
    rig.mover.notice(key_array(1, 2, 3), rig.now)
    rig.step()
    return rig.mover.figures


def simulator() -> object:
    """Demote a conversation's blocks between its second and third turn."""
    chains = {0: (1, 2), 100: (1, 2, 3), 120: tuple(range(100, 100 + SLOTS)), 200: (1, 2, 3, 4)}
    accesses = flatten(Request(at_s * 1000, 512, 1, chain) for at_s, chain in chains.items())
    tiers = [VirtualTier("dram", SLOTS, "lru", False), VirtualTier("nvme", 64, "lru", True)]
    prefetch = VirtualPrefetch(PrefetchMode.NEXT_TURN, conversations=16)
    outcome = run_hierarchy(accesses, tiers, prefetch=prefetch)
    return outcome.counts.tolist(), outcome.totals.tolist()


def main() -> None:
    before = {run: run() for run in (agent, simulator)}

    def affected() -> list[str]:
        return [run.__name__ for run, result in before.items() if run() != result]

    found = {}
    for name, change in CHANGES.items():
        rule = getattr(rules, name)
        original, rule.__code__ = rule.__code__, change.__code__
        found[name] = affected()
        rule.__code__ = original
    print(json.dumps({**found, "none": affected()}))


if __name__ == "__main__":
    main()
