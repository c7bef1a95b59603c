"""The highest request rate at which nine in ten first tokens come in time, for each store."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

from kvlane.errors import KvlaneError
from kvlane_tools.bench.gains.claims import PACED, GainClaim, GainsInputs, not_run, verdict
from kvlane_tools.bench.paced.pace import BATCH_TOKENS, PacedModel
from kvlane_tools.bench.paced.sides import KVLANE, STORES, PacedSide
from kvlane_tools.bench.paced.workloads import Traffic, Trial, distinct_tokens
from kvlane_tools.bench.peers.interface import PeerUnavailableError
from kvlane_tools.bench.rounds import Progress

LIMIT_S = 2.0
_TRIALS, _RATES_PER_DOUBLING, _MOST_REQUESTS_PER_STEP = 5, 6, 0.6
_SLOW_GB_PER_S = 1.3


def rate_ladder(model: PacedModel) -> list[float]:
    """Return the rates to choose from, in rising order. They follow the time of a full step."""
    highest = _MOST_REQUESTS_PER_STEP / model.pace.step_s([(0, BATCH_TOKENS)])
    return [highest / 2 ** (k / _RATES_PER_DOUBLING) for k in reversed(range(2**_TRIALS - 1))]


class RateSearch:
    """A bisection for the highest rate that passes."""

    def __init__(self, rates: Sequence[float]) -> None:
        self._open = rates
        self.highest = 0.0
        """The highest rate that has passed so far."""

    @property
    def next_rate(self) -> float:
        """The rate to try; 0 at the end."""
        return self._open[len(self._open) // 2] if self._open else 0

    def record(self, *, has_passed: bool) -> None:
        """Take the outcome at ``next_rate``."""
        middle = len(self._open) // 2
        if has_passed:
            self.highest = self.next_rate
        self._open = self._open[middle + 1 :] if has_passed else self._open[:middle]


def rate_claim(
    where: str, link_gb_per_s: float, highest: Mapping[str, float], rates: Sequence[float]
) -> GainClaim:
    """Compare kvlane's rate with the better peer's. A rate off the ladder is only a bound."""
    target = 2 if link_gb_per_s <= _SLOW_GB_PER_S else 1
    claimed = f"{where}, {link_gb_per_s:g} GB/s: {target} x the better peer's request rate"
    if KVLANE not in highest:
        return not_run(claimed, "kvlane's side has failed")
    bounds = {0: f"under {rates[0]:.2g}", rates[-1]: f"at least {rates[-1]:.2g}"}
    found = ", ".join(f"{name} {bounds.get(rate, f'{rate:.2g}')}" for name, rate in highest.items())
    found += " requests a second"
    ours, peers = highest[KVLANE], [rate for name, rate in highest.items() if name != KVLANE]
    workload = f"the highest rate with a p90 first token within {LIMIT_S:g} s"
    if not peers or (ours == max(peers) and ours in bounds):
        return GainClaim(claimed, verdict(is_decided=False), found, PACED, workload)
    ratio = round(ours / (max(peers) or rates[0]), 2)
    holds = verdict(ratio >= target, is_decided=ratio >= target or max(peers) > 0)
    times = "over " * (not max(peers)) + f"{ratio:.2f} times: " * (ours > 0)
    return GainClaim(claimed, holds, times + found, PACED, workload)


class RateStudy:
    """All stores, each in a lab of its own. They take each step together."""

    def __init__(self, inputs: GainsInputs, model: PacedModel, progress: Progress) -> None:
        self._inputs, self._model, self._progress = inputs, model, progress
        self._rates = rate_ladder(model)
        self._sides: dict[str, PacedSide] = {}
        self._failures: list[GainClaim] = []

    def claims(self, traffic: Sequence[Traffic]) -> Iterator[GainClaim]:
        """Yield a row for each trace and link, and one for each side that was not run."""
        inputs = self._inputs
        plans = [{rate: each.trial(rate) for rate in self._rates} for each in traffic]
        stored_tokens = sum(self._tokens([*plan.values()]) for plan in plans) // inputs.paced_scale
        # The sides end first, which releases the threads after an interrupt.
        with ThreadPoolExecutor(inputs.paced_sides_at_once) as self._pool, ExitStack() as undo:
            for name in STORES:
                self._progress(f"paced: starting {name}")
                self._try(name, partial(self._start, stored_tokens, undo))
            for each, plan in zip(traffic, plans, strict=True):
                self._progress(f"paced: storing the history of {each.name}")
                self._on_all(partial(self._store, plan))
                for link_gb_per_s in inputs.links_gb_per_s():
                    where = f"{each.name}, {self._model.name}"
                    highest = self._search(plan, link_gb_per_s)
                    yield rate_claim(where, link_gb_per_s, highest, self._rates)
        yield from self._failures

    def _tokens(self, trials: Sequence[Trial]) -> int:
        """Return a bound of the tokens that a trace stores."""
        history = distinct_tokens(prompt for trial in trials for prompt in trial.stored)
        new = max(
            distinct_tokens([*trial.stored, *(prompt for _, prompt in trial.arrivals)])
            - distinct_tokens(trial.stored)
            for trial in trials
        )
        return history + new * _TRIALS * len(self._inputs.links_gb_per_s())

    def _start(self, stored_tokens: int, undo: ExitStack, name: str) -> None:
        self._sides[name] = PacedSide(name, self._inputs.python(), stored_tokens, undo)

    def _store(self, plan: Mapping[float, Trial], name: str) -> None:
        self._sides[name].store(plan.values(), self._inputs.paced_scale)

    def _search(self, plan: Mapping[float, Trial], link_gb_per_s: float) -> dict[str, float]:
        def begin(name: str) -> None:
            loaded = self._sides[name].begin(
                self._model, self._inputs.paced_scale, link_gb_per_s, {}
            )
            if not loaded and name != KVLANE:  # kvlane may choose to compute
                raise RuntimeError("the engine loads nothing from its store")

        def search(name: str) -> float:
            bisection = RateSearch(self._rates)
            while rate := bisection.next_rate:
                most_late = len(plan[rate].arrivals) // 10
                times_s, _ = self._sides[name].serve(
                    plan[rate], limit_s=LIMIT_S, most_late=most_late
                )
                bisection.record(has_passed=sum(s > LIMIT_S for s in times_s) <= most_late)
                p90_s = sorted(times_s)[-1 - most_late]
                p90 = f"{p90_s:.2f} s" if math.isfinite(p90_s) else "too late"
                self._progress(f"paced: {name}, {link_gb_per_s:g} GB/s, {rate:.2f}/s: p90 {p90}")
            return bisection.highest

        self._on_all(begin)
        return self._on_all(search)

    def _on_all[T](self, step: Callable[[str], T]) -> dict[str, T]:
        futures = {name: self._pool.submit(self._try, name, step) for name in [*self._sides]}
        return {name: result for name, each in futures.items() for result in each.result()}

    def _try[T](self, name: str, step: Callable[[str], T]) -> list[T]:
        """Drop a side that fails, so that the others still run."""
        try:
            return [step(name)]
        except (KvlaneError, PeerUnavailableError, OSError, RuntimeError) as error:
            self._sides.pop(name, None)
            self._failures.append(not_run(f"the request rate of {name}", str(error)))
            self._progress(f"paced: {name} is not run: {error}")
            return []
