"""The figures of each side that has served the sessions of AI agents, and their ratios."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, field
from operator import attrgetter
from statistics import median
from typing import Any

NO_TIER, IDEAL = "no tier", "ideal tier"
ON_PCIE, ON_UDP = "kvlane on pcie", "kvlane on udp"
LMCACHE, MOONCAKE = "LMCache", "Mooncake"
ENGINE = "engine"
"""The beginning of the names of an engine's processes."""
SIDE_HEADINGS = (
    *("side", "tokens/s", "engine, processor s", "store, processor s"),
    *("prompt tokens computed", "loaded", "answers equal to the ideal's"),
)


@dataclass(slots=True)
class RoundFigures:
    """The figures of one side in one round."""

    wave_s: list[float] = field(default_factory=list)
    """For each wave, the time from its first request to its last answer."""
    processor_s: dict[str, float] = field(default_factory=dict)
    """By process."""
    others_processor_s: float = 0.0
    """The processor time of the idle sides meanwhile."""
    tokens: int = 0
    """Those of all prompts and answers."""
    computed_tokens: int = 0
    loaded_tokens: int = 0
    preemptions: int = 0
    answers: list[list[int]] = field(default_factory=list)

    def tokens_per_s(self) -> float:
        """Return the rate by elapsed time."""
        return self.tokens / sum(self.wave_s)

    def all_processor_s(self) -> float:
        """Return the processor time of engine and store."""
        return sum(self.processor_s.values())

    def engine_processor_s(self) -> float:
        """Return the processor time of the engine's processes."""
        return sum(s for name, s in self.processor_s.items() if name.startswith(ENGINE))

    def store_processor_s(self) -> float:
        """Return the processor time of the store's processes."""
        return sum(s for name, s in self.processor_s.items() if not name.startswith(ENGINE))


@dataclass(slots=True)
class SessionFigures:
    """The rounds of each side."""

    workload: dict[str, Any]
    rounds: dict[str, list[RoundFigures]] = field(default_factory=dict)
    not_run: dict[str, str] = field(default_factory=dict)
    """The cause and the remedy for each side that has no figures."""

    def speed_ratio(self, side: str, reference: str) -> float | None:
        """Divide tokens a second; None if a side was not run."""
        return self._ratio(RoundFigures.tokens_per_s, side, reference)

    def processor_ratio(self, side: str, reference: str) -> float | None:
        """Divide the processor time of engine and store; None if a side was not run."""
        return self._ratio(RoundFigures.all_processor_s, side, reference)

    def computed_ratio(self, side: str, reference: str) -> float | None:
        """Divide the prompt tokens that the engines have computed; None if a side was not run."""
        return self._ratio(attrgetter("computed_tokens"), side, reference)

    def _ratio(
        self, figure: Callable[[RoundFigures], float], side: str, reference: str
    ) -> float | None:
        """Return the median of the rounds' ratios; if a side has fewer, that of the medians."""
        if not {side, reference} <= self.rounds.keys():
            return None
        ours, theirs = ([*map(figure, self.rounds[name])] for name in (side, reference))
        if len(ours) != len(theirs):
            return median(ours) / median(theirs)
        return median(one / other for one, other in zip(ours, theirs, strict=True))

    def equal_answers(self, side: str) -> tuple[int, int]:
        """Count the answers that equal the ideal's, and all that were compared."""
        equal = [
            answer == ideal
            for ours, theirs in zip(self.rounds[side], self.rounds.get(IDEAL, []), strict=False)
            for answer, ideal in zip(ours.answers, theirs.answers, strict=True)
        ]
        return sum(equal), len(equal)

    def medians(self, side: str) -> dict[str, float]:
        """Return a side's figures, each the median of its rounds."""
        rounds = self.rounds[side]
        return {
            "tokens_per_s": median(each.tokens_per_s() for each in rounds),
            "engine_processor_s": median(each.engine_processor_s() for each in rounds),
            "store_processor_s": median(each.store_processor_s() for each in rounds),
            "computed_tokens": median(each.computed_tokens for each in rounds),
            "loaded_tokens": median(each.loaded_tokens for each in rounds),
        }

    def table(self) -> Iterator[list[str]]:
        """Yield a row of ``SIDE_HEADINGS`` for each side that was run."""
        for side in self.rounds:
            rate, engine_s, store_s, computed, loaded = self.medians(side).values()
            equal, compared = self.equal_answers(side)
            yield [
                *(side, f"{rate:,.0f}", f"{engine_s:.1f}", f"{store_s:.2f}"),
                *(f"{computed:,.0f}", f"{loaded:,.0f}", f"{equal} of {compared}"),
            ]

    def as_mapping(self) -> dict[str, Any]:
        """Return all figures for JSON."""
        sides = {side: self._side_mapping(side) for side in self.rounds}
        return {"workload": self.workload, "sides": sides, "not_run": self.not_run}

    def _side_mapping(self, side: str) -> dict[str, Any]:
        equal, compared = self.equal_answers(side)
        others = [name for name in self.rounds if name != side]
        return {
            **self.medians(side),
            "equal_answers": equal,
            "compared_answers": compared,
            "speed_over": {name: self.speed_ratio(side, name) for name in others},
            "processor_time_over": {name: self.processor_ratio(side, name) for name in others},
            "computed_tokens_over": {name: self.computed_ratio(side, name) for name in others},
            "rounds": [*map(asdict, self.rounds[side])],
        }
