"""Claims about serving AI agents: against no tier, the ideal tier and other stores."""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import replace

from kvlane_tools.bench.gains.claims import MEASURED, GainClaim, not_run, verdict
from kvlane_tools.bench.gains.session_figures import (
    IDEAL,
    LMCACHE,
    MOONCAKE,
    NO_TIER,
    ON_PCIE,
    ON_UDP,
    SessionFigures,
)

_SPEED = "AI agents: 4.8 times the tokens a second, or 0.93 of the ideal tier"
_COST = "AI agents: at most 1.05 times the ideal tier's processor time on pcie, and 1.15 on udp"
_PEERS = "AI agents: as many tokens a second on pcie as LMCache and Mooncake"
_HITS = "AI agents: no more prompt tokens computed on pcie than with LMCache and Mooncake"
_LEAST_GAIN, _LEAST_OF_IDEAL = 4.8, 0.93
_MOST_PROCESSOR_TIME = {ON_PCIE: 1.05, ON_UDP: 1.15}


def session_claims(figures: SessionFigures | None) -> list[GainClaim]:
    """Return the four rows; without figures they name the inputs that are missing."""
    if figures is None:
        remedy = "name sessions and a model in --inputs, and a Python with vLLM"
        return [not_run(claimed, remedy) for claimed in (_SPEED, _COST, _PEERS, _HITS)]
    return [_speed(figures), _cost(figures), _speed_of_peers(figures), _hits_of_peers(figures)]


def _speed(figures: SessionFigures) -> GainClaim:
    gain, ideal = (figures.speed_ratio(side, NO_TIER) for side in (ON_PCIE, IDEAL))
    of_ideal = figures.speed_ratio(ON_PCIE, IDEAL)
    by_processor = figures.processor_ratio(NO_TIER, ON_PCIE)
    if gain is None or ideal is None or of_ideal is None:
        return not_run(_SPEED, _causes(figures, NO_TIER, IDEAL, ON_PCIE))
    found = f"{gain:.2f} times on pcie, {by_processor:.2f} by processor time"
    if on_udp := figures.speed_ratio(ON_UDP, NO_TIER):
        found += f"; {on_udp:.2f} times on udp"
    found += f"; pcie has {of_ideal:.3f} of the ideal tier, which gains {ideal:.2f} times"
    workload = (
        "vLLM's server on one core; {session_count} concurrent sessions of {trace} at 1/{scale} of "
        "their length: {requests} requests, and contexts of {context_blocks} blocks, of which vLLM "
        "holds {own_blocks}"
    ).format_map(figures.workload)
    is_met = gain >= _LEAST_GAIN or of_ideal >= _LEAST_OF_IDEAL
    return _judged(figures, GainClaim(_SPEED, verdict(is_met), found, MEASURED, workload), ON_PCIE)


def _cost(figures: SessionFigures) -> GainClaim:
    on_pcie, on_udp = (figures.processor_ratio(side, IDEAL) for side in (ON_PCIE, ON_UDP))
    if on_pcie is None or on_udp is None:
        return not_run(_COST, _causes(figures, IDEAL, ON_PCIE, ON_UDP))
    holds = verdict(
        on_pcie <= _MOST_PROCESSOR_TIME[ON_PCIE], on_udp <= _MOST_PROCESSOR_TIME[ON_UDP]
    )
    found = f"{on_pcie:.3f} times on pcie, {on_udp:.3f} on udp"
    claim = GainClaim(_COST, holds, found, MEASURED, "the same; the agent's time is included")
    return _judged(figures, claim, ON_PCIE, ON_UDP)


def _speed_of_peers(figures: SessionFigures) -> GainClaim:
    workload = "the same; each store is in another process"
    return _against_peers(figures, _PEERS, workload, figures.speed_ratio, operator.ge)


def _hits_of_peers(figures: SessionFigures) -> GainClaim:
    blocks = figures.workload["distinct_blocks"]
    workload = f"the same; a store that evicts nothing holds {blocks} blocks"
    return _against_peers(figures, _HITS, workload, figures.computed_ratio, operator.le)


def _against_peers(
    figures: SessionFigures,
    claimed: str,
    workload: str,
    ratio_of: Callable[[str, str], float | None],
    compare: Callable[[float, float], bool],
) -> GainClaim:
    """Judge a claim that holds if ``compare(ratio, 1)`` does for each peer."""
    ratios = {
        peer: ratio
        for peer in (LMCACHE, MOONCAKE)
        if (ratio := ratio_of(ON_PCIE, peer)) is not None
    }
    lacks = _causes(figures, ON_PCIE, LMCACHE, MOONCAKE)
    if not ratios:
        return not_run(claimed, lacks)
    found = [f"{ratio:.3f} times {peer}'s" for peer, ratio in ratios.items()]
    found += [lacks] if lacks else []
    holds = verdict(*(compare(ratio, 1) for ratio in ratios.values()), is_decided=not lacks)
    claim = GainClaim(claimed, holds, "; ".join(found), MEASURED, workload)
    return _judged(figures, claim, ON_PCIE)


def _causes(figures: SessionFigures, *sides: str) -> str:
    missing = [side for side in sides if side in figures.not_run]
    return "; ".join(f"{side} not run: {figures.not_run[side]}" for side in missing)


def _judged(figures: SessionFigures, claim: GainClaim, *sides: str) -> GainClaim:
    """Overrule a verdict if the sides' answers are wrong, or if the workload needs no tier."""
    counts = [*map(figures.equal_answers, sides)]
    if differing := sum(compared - equal for equal, compared in counts):
        found = f"{claim.found}; {differing} answers differ from the ideal's"
        return replace(claim, holds=verdict(False), found=found)
    if figures.workload["own_blocks"] >= figures.workload["context_blocks"]:
        return replace(claim, holds=verdict(is_decided=False))
    return claim
