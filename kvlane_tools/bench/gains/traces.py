"""Claims that traces decide: hit rates, the worth of capacity, prices, and the worth of RDMA."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from dpu_agent.base.report.line_chart import Chart, Line
from kvlane_tools.bench.gains.claims import MEASURED, MODELLED, GainClaim, Gains, verdict
from kvlane_tools.planning.accesses import Accesses
from kvlane_tools.planning.costs import first_token_ms
from kvlane_tools.planning.hierarchy import VirtualTier, run_hierarchy
from kvlane_tools.planning.planner import UNBOUNDED, plan_rates, planned_rate
from kvlane_tools.planning.profile import LatencyProfile

_TIMES_GPU = (0.25, 0.5, 1, 2, 4, 8, 16, 32)
_TWICE = _TIMES_GPU.index(2)
_POLICIES = ("lru_k", "clock", "reuse")
_LITTLE_POINTS = 5
"""A gain of fewer points of hit rate is little."""
_TIERS = {"hbm": 1, "dram": 2, "nvme": 16}
"""The priced tiers, in multiples of the GPUs' memory."""


class TraceClaims:
    """The claims for one trace, with the block size and speeds of a profile."""

    def __init__(self, name: str, accesses: Accesses, gains: Gains, profile: LatencyProfile):
        self._name, self._accesses, self._gains, self._profile = name, accesses, gains, profile
        self._gpu_blocks = gains.inputs.gpu_bytes / profile.model.block_bytes

    def _blocks(self, times_gpu: float) -> int:
        return max(round(times_gpu * self._gpu_blocks), 1)

    def hit_rates(self) -> Iterator[GainClaim]:
        """Run the agent's policies over the trace at each capacity, and keep the curves."""
        capacities = [*map(self._blocks, _TIMES_GPU)]
        every = [100 * r.prefix_hit_rate for r in plan_rates(self._accesses, _POLICIES, capacities)]
        rates = dict(zip(_POLICIES, np.reshape(every, (len(_POLICIES), -1)).tolist(), strict=True))
        most = 100 * planned_rate(UNBOUNDED, 1, self._accesses).prefix_hit_rate
        lines = [Line(name, [*zip(_TIMES_GPU, each, strict=True)]) for name, each in rates.items()]
        lines.append(Line(UNBOUNDED, [(times, most) for times in _TIMES_GPU], is_bound=True))
        axes = "capacity over the GPUs' memory", "hit rate, %"
        self._gains.curves.append(Chart(self._name, *axes, lines, x_is_log=True))
        twice = {name: each[_TWICE] for name, each in rates.items()}
        workload = f"{self._name}; at twice the GPUs' memory"
        found = ", ".join(f"{name} {rate:.1f} %" for name, rate in twice.items())
        yield GainClaim(
            "hit rates of 98.7 % with LRU-K and 92 % with CLOCK",
            verdict(twice["lru_k"] >= 98.7, twice["clock"] >= 92),
            f"{found}; unbounded {most:.1f} %",
            MEASURED,
            workload,
        )
        overflows = len(self._accesses.keys) > 2 * capacities[_TWICE]
        curve = zip(_TIMES_GPU[_TWICE::2], rates["reuse"][_TWICE::2], strict=True)
        yield GainClaim(
            "a cache above twice the GPU's memory gains little",
            verdict(most - twice["reuse"] < _LITTLE_POINTS, is_decided=overflows),
            "reuse hits " + ", ".join(f"{rate:.1f} % at {times}x" for times, rate in curve),
            MEASURED,
            f"{self._name}; little is under {_LITTLE_POINTS} points",
        )

    def price(self) -> GainClaim:
        """Compare the price of a hit from three tiers with that from as much GPU memory."""
        prices = {tier: getattr(self._gains.inputs, f"{tier}_usd_per_gb") for tier in _TIERS}
        tiers = [VirtualTier(t, self._blocks(x), "lru", t == "nvme") for t, x in _TIERS.items()]
        whole = sum(_TIERS.values())
        tiered = run_hierarchy(self._accesses, tiers).prefix_hit_rate
        flat = planned_rate("lru", self._blocks(whole), self._accesses).prefix_hit_rate
        usd_per_gb = sum(prices[tier] * times for tier, times in _TIERS.items()) / whole
        saved = 1 - usd_per_gb / prices["hbm"] * (flat / tiered if tiered else 1)
        return GainClaim(
            "storage costs 60 % less, from $10 to $0.30 a GB",
            verdict(saved >= 0.6, usd_per_gb <= 0.3, is_decided=tiered > 0),
            f"${usd_per_gb:.2f} a GB; a hit costs {100 - 100 * saved:.0f} % as much; the tiers hit "
            f"{100 * tiered:.1f} %, and hbm alone {100 * flat:.1f} %",
            MODELLED,
            f"{self._name}; "
            + ", ".join(f"{times}x {tier} at ${prices[tier]:g}" for tier, times in _TIERS.items())
            + ", against hbm alone; lru",
        )

    def without_rdma(self, software_gbps: float) -> GainClaim:
        """Compare the time to the first token that a tier saves, at its speed and in software."""
        accesses, profile = self._accesses, self._profile
        tier = VirtualTier("dram", self._blocks(sum(_TIERS.values())), "lru", False)
        served = run_hierarchy(accesses, [tier], detailed=True).served
        fast_gbps = profile.dram.gigabytes_per_second
        slow = replace(profile, dram=replace(profile.dram, gigabytes_per_second=software_gbps))
        computed, rdma, software = (
            first_token_ms(accesses, hits, ["dram"], each, profile.model.block_bytes).sum()
            for hits, each in ((0 * served, profile), (served, profile), (served, slow))
        )
        lost = (software - rdma) / (computed - rdma) if computed > rdma else 0
        load_ms = (software - rdma) / (1 / software_gbps - 1 / fast_gbps or 1)  # at 1 GB/s
        even_gbps = 1 / (1 / fast_gbps + 0.6 * (computed - rdma) / (load_ms or 1))
        return GainClaim(
            "without RDMA 60 % of the gain is lost",
            verdict(bool(lost >= 0.6), is_decided=bool(computed > rdma)),
            f"{100 * min(lost, 1):.0f} % of the first token's gain is lost, and 60 % at "
            f"{even_gbps:.1f} GB/s",
            MODELLED,
            f"{self._name}; {profile.model.name}; {fast_gbps:g} GB/s "
            f"against {software_gbps:.1f} GB/s, as measured on the udp link",
        )
