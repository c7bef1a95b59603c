"""A virtual replay as one JSON object: everything that its report shows."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

import numpy as np

from kvlane_tools.planning.hierarchy import Outcome, usable_blocks
from kvlane_tools.planning.virtual_replay import VirtualReplay, remarks

_NS_PER_S = 1e9
_PREFETCH_STEPS = ("prefetched", "prefetch_useful", "prefetch_wasted")


def as_figures(replay: VirtualReplay) -> dict[str, Any]:
    """Return the JSON object, with its keys in reading order."""
    job, outcome, accesses = replay.job, replay.outcome, replay.accesses

    def sized(answer: Any, blocks: int | None) -> dict[str, Any]:
        return {**asdict(answer), "capacity_bytes": blocks and blocks * job.block_bytes}

    return {
        "mode": "virtual",
        "run": asdict(job.run),
        "trace": {
            "name": job.trace,
            "requests": len(accesses.request_ends),
            "blocks_asked": outcome.total("asked"),
            "distinct_blocks": len(accesses.keys),
            "block_tokens": job.profile.model.block_tokens,
            "seconds": float(accesses.arrivals_ns.max()) / _NS_PER_S,
        },
        "block_bytes": job.block_bytes,
        "hit_rate": outcome.hit_rate,
        "coldest_tier_alone_hit_rate": replay.coldest_alone,
        "prefix_hit_rate": outcome.prefix_hit_rate,
        "tiers": [_tier(replay, number) for number in range(len(job.tiers))],
        "prefill": {
            **asdict(replay.prefill),
            "first_token_ms": asdict(replay.first_token_ms),
            "first_token_without_cache_ms": asdict(replay.first_token_without_cache_ms),
        },
        "waste": _waste(outcome),
        "wear": replay.wear and asdict(replay.wear),
        "prefetch": {
            "mode": job.prefetch.mode.value,
            "bytes_per_s": job.prefetch.bytes_per_s,
            **prefetch_figures(outcome, job.block_bytes),
        },
        "next_turn_guesses": {
            **prefetch_figures(replay.guessing.outcome, job.block_bytes),
            "hit_rate": replay.guessing.outcome.hit_rate,
            "hit_rate_without": replay.guessing.hit_rate_without,
        },
        "windows": windows_of(outcome),
        "remarks": remarks(replay),
        "curve": [sized(point, point.capacity_blocks) for point in replay.points],
        "sizing": {
            "least_capacity": [
                sized(each, each.reached.capacity_blocks if each.reached else None)
                for each in replay.least
            ],
            "worthwhile_capacity": [
                sized(each, each.capacity_blocks) for each in replay.worthwhile
            ],
        },
        "profile": {"name": job.profile_name, **asdict(job.profile)},
        "speed": {"simulated_accesses": replay.simulated_accesses, "seconds": replay.seconds},
    }


def _tier(replay: VirtualReplay, number: int) -> dict[str, Any]:
    tier, outcome, size = replay.job.tiers[number], replay.outcome, replay.job.block_bytes
    figures = replay.job.profile.of(tier.name)
    hits = outcome.of_tier(number, "hits")
    moved = {
        f"{name}_bytes": outcome.of_tier(number, name) * size
        for name in ("stored", "promoted", "demoted", "copied")
    }
    return {
        "tier": tier.name,
        "policy": tier.policy,
        "capacity_blocks": tier.capacity_blocks,
        "capacity_bytes": tier.capacity_blocks * size,
        "usable_blocks": usable_blocks(replay.job.tiers, number),
        "hits": hits,
        "hit_rate": hits / outcome.total("asked"),
        "served_bytes": hits * size,
        **moved,
        "written_bytes": outcome.written_blocks(number) * size,
        "refused_blocks": outcome.of_tier(number, "passed_by"),
        "load_ms": asdict(replay.loads[number].spread),
        "latency_source": figures.source,
    }


def _waste(outcome: Outcome) -> dict[str, Any]:
    totals = outcome.totals
    present = int(totals["present"].sum())
    return {
        "stranded_hits": outcome.total("stranded"),
        "orphaning_evictions": outcome.total("orphaning"),
        "orphaned_blocks_at_end": outcome.total("orphaned"),
        "present_blocks_at_end": outcome.total("present"),
        "duplicated_blocks_at_end": outcome.duplicated_blocks,
        "orphaned_share": int(totals["orphaned"].sum()) / present if present else 0.0,
        "dropped_blocks": outcome.total("dropped"),
        "dropped_unread_blocks": outcome.total("unread"),
        "refused_blocks": outcome.total("refused"),
    }


def prefetch_figures(outcome: Outcome, block_bytes: int) -> dict[str, Any]:
    """Return the outcomes of prefetching in blocks and bytes."""
    blocks = {
        "prefetched": outcome.total("prefetched"),
        "useful": outcome.total("prefetch_useful"),
        "wasted": outcome.total("prefetch_wasted"),
        "open": outcome.prefetch_open,
    }
    counts: dict[str, int] = {}
    for name, count in blocks.items():
        counts |= {f"{name}_blocks": count, f"{name}_bytes": count * block_bytes}
    return {
        **counts,
        "skipped_blocks": outcome.total("prefetch_skipped"),
        "accuracy": outcome.prefetch_accuracy,
    }


def windows_of(outcome: Outcome) -> Mapping[str, Any]:
    """Return each window's event counts, and the stored and orphaned blocks at its end."""
    ends = [(at + 1) * outcome.window_ns / _NS_PER_S for at in range(len(outcome.totals))]
    by_tier = {
        name: {
            tier.name: _steps(outcome.counts[name][:, number])
            for number, tier in enumerate(outcome.tiers)
        }
        for name in ("hits", "stored", "promoted", "demoted", "copied")
    }
    return {
        "end_seconds": ends,
        "asked": _steps(outcome.totals["asked"]),
        "stranded": _steps(outcome.totals["stranded"]),
        **{name: _steps(outcome.totals[name]) for name in _PREFETCH_STEPS},
        **by_tier,
        "present_blocks": outcome.totals["present"].tolist(),
        "orphaned_blocks": outcome.totals["orphaned"].tolist(),
    }


def _steps(sums: Any) -> list[int]:
    """Turn cumulative counts into counts per window."""
    return [int(step) for step in np.diff(sums, prepend=0)]
