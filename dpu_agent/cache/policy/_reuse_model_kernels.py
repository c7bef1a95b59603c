"""The model of the policy ``reuse``: the probability that a row is requested again, by age.

It is a proportional hazard, constant within each age bin: the hazard of the row's stratum times one
*effect* for each feature's value. Data is scarce, so pseudo-events shrink each estimate: a
stratum's hazard towards that of all bodies, that one towards neighbouring ages and 1 / age (which
orders like LRU), and an effect towards neighbouring values and its prior.

Each fit starts from the previous one. Traffic changes, so the time before the latest records is
discounted until it weighs no more than they do; a record that spans both periods is split.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy import _reuse_history_kernels as past
from dpu_agent.cache.policy._reuse_layout_kernels import (
    BIN_RATIO,
    BINS,
    BODY_GROUP,
    EDGES_MS,
    FEATURES,
    GROUPS,
    PAUSE_FEATURE,
    STRATA,
    TAIL_STRATUM,
    TURN_FEATURE,
    VALUES,
    bin_of,
    reals_at,
    state_at,
)
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import copy_elements

_EFFECT_EVENTS = 10.0
"""The weight of an effect's prior, in events."""
_EFFECT_NEIGHBOUR = 0.6
_NEW_BODY = 0.5
_CONTINUED_BODY = 1.5
_MORE_A_TURN = 0.15
_TURNS = 8

Reals = NDArray[np.float64]

_LATEST = 1024
"""At least this many of the latest records have full weight."""
_LATEST_CAPACITIES = 4
"""Records within this many capacities of misses have full weight too: large caches reuse later."""
Numbers = NDArray[np.int64]

_PRIOR_REUSES = 0.3
"""The prior hazard at an age, multiplied by that age."""
_PRIOR_WIDTHS = 0.2
"""The weight of the prior, as exposure time in bin widths."""
_NEIGHBOUR = 0.5
"""The weight of an adjacent bin. A bin two steps away has the cube of it."""
_STRATUM_EVENTS = 20.0
_STRATUM_NEIGHBOUR = 0.7
_STRATUM_REACH = 4
_SCALE_EVENTS = 0.5


def _first_guesses() -> Reals:
    """Return the priors: the more turns a conversation has had, the likelier is another."""
    effects = np.ones((GROUPS, FEATURES, VALUES))
    effects[BODY_GROUP, TURN_FEATURE] += _MORE_A_TURN * np.minimum(np.arange(VALUES), _TURNS)
    effects[BODY_GROUP, PAUSE_FEATURE] = _CONTINUED_BODY
    effects[BODY_GROUP, PAUSE_FEATURE, 0] = _NEW_BODY
    return effects.ravel()


FIRST_GUESSES = _first_guesses()
"""The prior of each effect, in the order of ``effect_place``."""


@kernel
def group_of(stratum: int) -> int:
    """Return a stratum's group of effects. All body strata share one group."""
    return max(BODY_GROUP, stratum - TAIL_STRATUM + 1)


@kernel
def effect_place(group: int, feature: int, value: int) -> int:
    """Return the position of an effect in the array of effects."""
    return (group * FEATURES + feature) * VALUES + value


@kernel
def risk_of(effects: Reals, traits: int) -> float:
    """The product of a row's effects."""
    group = group_of(past.stratum_in(traits))
    risk = 1.0
    for feature in range(FEATURES):
        risk *= effects[effect_place(group, feature, past.feature_in(traits, feature))]
    return risk


@kernel
def _drawn_together(before: Reals, events: Reals, expected: Reals, first: int, value: int) -> float:
    """Estimate an effect from its prior and the events of its own and the neighbouring values."""
    reference = _EFFECT_EVENTS
    reuses = _EFFECT_EVENTS * FIRST_GUESSES[first + value]
    for other in range(max(0, value - 1), min(VALUES, value + 2)):
        weight = 1.0 if other == value else _EFFECT_NEIGHBOUR
        reuses += weight * events[first + other]
        reference += weight * expected[first + other] / before[other]
    return float(reuses / reference)


@kernel
def fit_effects(effects: Reals, feature: int, events: Reals, expected: Reals) -> Reals:
    """Refit one feature's effects in place. Return the factor by which each effect changed."""
    change = np.ones(GROUPS * FEATURES * VALUES)
    for group in range(GROUPS):
        first = effect_place(group, feature, 0)
        before = effects[first : first + VALUES]
        after = np.empty(VALUES)
        old_total, new_total = 1e-9, 1e-9
        for value in range(VALUES):
            after[value] = _drawn_together(before, events, expected, first, value)
            old_total += expected[first + value]
            new_total += expected[first + value] * after[value] / before[value]
        # Normalise, so that the effects do not drift together; the hazards set the scale.
        for value in range(VALUES):
            after[value] *= old_total / new_total
            change[first + value] = after[value] / before[value]
        copy_elements(before, after)
    return change


class Seen(NamedTuple):
    """The history as arrays, with one element for each record."""

    strata: Numbers
    values: Numbers
    """Shape (FEATURES, n): the ``effect_place`` of each feature of each record."""
    ages: Reals
    bins: Numbers
    """The bin of each age."""
    early_ages: Reals
    """The age up to which a record is discounted."""
    early_bins: Numbers
    reuses: Reals
    """The weight of each record's reuse, or 0 if it was not reused."""
    discount: float
    """The fraction of weight that early ages lose."""


@kernel
def _latest_of(context: int, count: int) -> int:
    """Return the number of records that have full weight."""
    state = state_at(context, 0)
    history = past.history_at(state.history, 0)
    logged = as_int(history.logged)
    since = as_int(state.missed) - _LATEST_CAPACITIES * as_int(state.capacity)
    latest = min(_LATEST, count)
    while (
        latest < count
        and past.record_at(history.records, (logged - latest) % past.KEPT).missed > since
    ):
        latest += 1
    return int(latest)


@kernel
def _early_bin(early_age: float, age: float, last: int) -> int:
    """Return the bin of an early age. The common cases avoid the cost of ``bin_of``."""
    if early_age == age:
        return last
    return bin_of(early_age) if early_age > 0.0 else 0


@kernel
def gather(context: int) -> Seen:
    """All records, with their ages as of now."""
    state = state_at(context, 0)
    history = past.history_at(state.history, 0)
    first = past.first_kept(state.history)
    count = int(as_int(history.logged)) - first
    strata, bins, early_bins = np.empty((3, count), np.int64)
    values = np.empty((FEATURES, count), np.int64)
    ages, early_ages = np.empty(count), np.empty(count)
    reuses = np.zeros(count)
    discount, latest_ms = 0.0, 0.0
    latest = _latest_of(context, count)
    if latest < count:
        discount = 1.0 - min(1.0, latest / (count - latest))
        latest_ms = past.record_at(history.records, (first + count - latest) % past.KEPT).began_ms
    for i in range(count):
        record = past.record_at(history.records, (first + i) % past.KEPT)
        ended = record.ended_ms if record.ended_ms != 0.0 else -state.clock_ms
        traits = as_int(record.traits)
        strata[i] = past.stratum_in(traits)
        group = group_of(strata[i])
        for feature in range(FEATURES):
            values[feature, i] = effect_place(group, feature, past.feature_in(traits, feature))
        ages[i] = abs(ended) - record.began_ms
        bins[i] = bin_of(ages[i])
        early_ages[i] = min(max(latest_ms - record.began_ms, 0.0), ages[i])
        early_bins[i] = _early_bin(early_ages[i], ages[i], bins[i])
        if ended > 0.0:
            reuses[i] = 1.0 if ages[i] > early_ages[i] else 1.0 - discount
    return Seen(strata, values, ages, bins, early_ages, early_bins, reuses, discount)


@kernel
def count_by_age(seen: Seen, risks: Reals) -> tuple[Reals, Reals]:
    """Reuses, and time at risk, by stratum and bin."""
    events = np.zeros((STRATA, BINS))
    exposure = np.zeros((STRATA, BINS))
    beyond = np.zeros((STRATA, BINS))
    for i in range(len(risks)):
        stratum, last, early = seen.strata[i], seen.bins[i], seen.early_bins[i]
        less = seen.discount * risks[i]
        exposure[stratum, last] += risks[i] * (seen.ages[i] - EDGES_MS[last])
        beyond[stratum, last] += risks[i]
        exposure[stratum, early] -= less * (seen.early_ages[i] - EDGES_MS[early])
        beyond[stratum, early] -= less
        events[stratum, last] += seen.reuses[i]
    for stratum in range(STRATA):
        older = 0.0
        for which in range(BINS - 1, -1, -1):
            exposure[stratum, which] += older * (EDGES_MS[which + 1] - EDGES_MS[which])
            # Rounding can make the sum slightly negative.
            exposure[stratum, which] = max(exposure[stratum, which], 0.0)
            older += beyond[stratum, which]
    return events, exposure


@kernel
def _cumulate(hazards: Reals) -> Reals:
    """Hazard added up to the start of each bin, by stratum."""
    cumulated = np.zeros((STRATA, BINS))
    for stratum in range(STRATA):
        for which in range(BINS - 1):
            width = EDGES_MS[which + 1] - EDGES_MS[which]
            cumulated[stratum, which + 1] = (
                cumulated[stratum, which] + hazards[stratum * BINS + which] * width
            )
    return cumulated


@kernel
def hazards_lived(seen: Seen, hazards: Reals) -> Reals:
    """Return each record's cumulative stratum hazard up to its age."""
    cumulated = _cumulate(hazards)
    lived = np.empty(len(seen.strata))
    for i in range(len(lived)):
        stratum, last, early = seen.strata[i], seen.bins[i], seen.early_bins[i]
        first = stratum * BINS
        at_last = hazards[first + last] * (seen.ages[i] - EDGES_MS[last])
        at_early = hazards[first + early] * (seen.early_ages[i] - EDGES_MS[early])
        lived[i] = cumulated[stratum, last] + at_last
        lived[i] -= seen.discount * (cumulated[stratum, early] + at_early)
    return lived


@kernel
def _middle_ms(which: int) -> float:
    if which == 0:
        return 0.5
    return float(EDGES_MS[which] * math.sqrt(BIN_RATIO))


@kernel
def _smooth_hazard(events: Reals, exposure: Reals, which: int) -> float:
    """Estimate a bin's hazard with its neighbours, assuming that hazard times age is constant."""
    width = EDGES_MS[which + 1] - EDGES_MS[which]
    seen = _PRIOR_WIDTHS * width
    reuses = seen * _PRIOR_REUSES / (_middle_ms(which) + 1.0)
    for other in range(max(0, which - 2), min(BINS, which + 3)):
        distance = abs(other - which)
        weight = 1.0 if distance == 0 else (_NEIGHBOUR if distance == 1 else _NEIGHBOUR**3)
        reuses += weight * events[other]
        seen += weight * exposure[other] * BIN_RATIO ** float(which - other)
    return float(reuses / seen)


@kernel
def _drawn_to(events: Reals, exposure: Reals, pooled: Reals, which: int) -> float:
    """Return a body stratum's hazard: the pooled one, times the stratum's ratio near this age."""
    reuses, expected = _STRATUM_EVENTS, _STRATUM_EVENTS
    for other in range(max(0, which - _STRATUM_REACH), min(BINS, which + _STRATUM_REACH + 1)):
        weight = _STRATUM_NEIGHBOUR ** float(abs(other - which))
        reuses += weight * events[other]
        expected += weight * exposure[other] * pooled[other]
    return float(pooled[which] * reuses / expected)


@kernel
def _scale(hazards: Reals, events: Reals, exposure: Reals, first: int, end: int) -> None:
    """Scale the strata's hazards to predict the observed events; smoothing alone would drift."""
    total, expected = _SCALE_EVENTS, _SCALE_EVENTS
    for stratum in range(first, end):
        for which in range(BINS):
            total += events[stratum, which]
            expected += exposure[stratum, which] * hazards[stratum * BINS + which]
    for place in range(first * BINS, end * BINS):
        hazards[place] *= total / expected


@kernel
def _fit_hazards(hazards: Reals, events: Reals, exposure: Reals) -> None:
    all_events, all_exposure = np.zeros(BINS), np.zeros(BINS)
    pooled = np.zeros(BINS)
    for stratum in range(TAIL_STRATUM):
        for which in range(BINS):
            all_events[which] += events[stratum, which]
            all_exposure[which] += exposure[stratum, which]
    for which in range(BINS):
        pooled[which] = _smooth_hazard(all_events, all_exposure, which)
    for stratum in range(STRATA):
        for which in range(BINS):
            place = stratum * BINS + which
            if stratum < TAIL_STRATUM:
                hazards[place] = _drawn_to(events[stratum], exposure[stratum], pooled, which)
            else:
                hazards[place] = _smooth_hazard(events[stratum], exposure[stratum], which)
    _scale(hazards, events, exposure, 0, TAIL_STRATUM)
    for stratum in range(TAIL_STRATUM, STRATA):
        _scale(hazards, events, exposure, stratum, stratum + 1)


@kernel
def fit(context: int) -> None:
    """Fit hazards and effects to the recorded history."""
    state = state_at(context, 0)
    hazards = reals_at(state.hazards, STRATA * BINS)
    effects = reals_at(state.effects, GROUPS * FEATURES * VALUES)
    seen = gather(context)
    risks, events = np.ones(len(seen.strata)), np.zeros(len(effects))
    for feature in range(FEATURES):
        for i in range(len(risks)):
            place = seen.values[feature, i]
            risks[i] *= effects[place]
            events[place] += seen.reuses[i]
    _fit_hazards(hazards, *count_by_age(seen, risks))
    lived = hazards_lived(seen, hazards)
    for feature in range(FEATURES):
        expected = np.zeros(len(effects))
        for i in range(len(risks)):
            expected[seen.values[feature, i]] += risks[i] * lived[i]
        change = fit_effects(effects, feature, events, expected)
        for i in range(len(risks)):
            risks[i] *= change[seen.values[feature, i]]
