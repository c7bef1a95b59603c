"""Runs the parts of the paced rows, and judges bursts of hits and chats with reasoning."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import mean, median
from typing import Any

from kvlane.errors import KvlaneError
from kvlane.trace import Request
from kvlane_tools.bench.gains.claims import PACED, GainClaim, Gains, GainsInputs, not_run, verdict
from kvlane_tools.bench.gains.sessions import read_traced_sessions
from kvlane_tools.bench.paced import pace, workloads
from kvlane_tools.bench.paced.pace import LLAMA_8B, LLAMA_70B, PacedModel
from kvlane_tools.bench.paced.rates import RateStudy
from kvlane_tools.bench.paced.sides import KVLANE, PacedSide
from kvlane_tools.bench.peers.interface import PeerUnavailableError
from kvlane_tools.bench.rounds import Progress

PARTS = BURSTS, BURSTS_70B, CHAT, CODING, REASONING = (
    "bursts",
    "bursts-70b",
    "chat",
    "coding",
    "reasoning",
)
_DEFAULT, _ALWAYS, _NO_CACHE = "default", "always loading", "no cache"
_RULES: dict[str, dict[str, Any]] = {
    _DEFAULT: {},
    _ALWAYS: {"compute_if_faster": False, "deadline_ms": 120_000},
}
_TARGET, _STORED_TARGET = 1.05, 1.1
_STRICTER_TARGETS = {(LLAMA_8B.name, workloads.TWELVE_HITS, 3.1): 0.8}
_SCALE_70B = 2
"""Its steps then last about as long as those of the 8B model."""


def burst_claim(
    model: str, case: str, link_gb_per_s: float, rounds_s: Mapping[str, Sequence[float]]
) -> GainClaim:
    """Compare the default's mean first token with the better of the other two rules'."""
    target = _STRICTER_TARGETS.get((model, case, link_gb_per_s), _TARGET)
    times_s = {rule: median(rounds_s[rule]) for rule in (_DEFAULT, _ALWAYS, _NO_CACHE)}
    ratio = round(times_s[_DEFAULT] / min(times_s[_ALWAYS], times_s[_NO_CACHE]), 2)
    return GainClaim(
        f"{case}, {model}, {link_gb_per_s:g} GB/s: at most {target:g} x the better first token",
        verdict(ratio <= target),
        f"{ratio:.2f} times: " + ", ".join(f"{rule} {s:.3g} s" for rule, s in times_s.items()),
        PACED,
        f"mean time to the first token; rounds: {len(rounds_s[_DEFAULT])}",
    )


class PacedStudy:
    """The chosen parts. It reads their files at once, so that a bad one is refused early."""

    def __init__(
        self,
        inputs: GainsInputs,
        parts: Collection[str],
        chat: tuple[str, Sequence[Request], int],
        progress: Progress,
    ) -> None:
        """``chat`` has a trace's name, its requests, and the tokens of its blocks."""
        self._inputs, self._parts, self._progress = inputs, parts, progress
        self._python, self._model = inputs.python(), LLAMA_8B
        if inputs.paced_steps:
            self._model = pace.measured_model(Path(inputs.paced_steps), inputs.paced_token_bytes)
        self._traffic: list[workloads.Traffic] = []
        requests, seed = inputs.paced_requests, inputs.paced_seed
        if CHAT in parts:
            self._traffic.append(workloads.ChatTraffic(*chat, requests, seed))
        if CODING in parts and inputs.sessions:
            path = Path(inputs.sessions)
            sessions = read_traced_sessions(path)
            self._traffic.append(workloads.CodingTraffic(path.name, sessions, requests, seed))
        elif CODING in parts:
            made = workloads.synthetic_sessions(seed)
            self._traffic.append(workloads.CodingTraffic("synthetic coding", made, requests, seed))

    def add_to(self, gains: Gains, rounds: int) -> None:
        """Run the parts, and add their rows and their assumptions."""
        gains.assumptions = self._assumptions()
        runs: dict[str, Callable[[], Iterator[GainClaim]]] = {
            BURSTS: partial(self._bursts, self._model, 1, rounds),
            BURSTS_70B: partial(self._bursts, LLAMA_70B, _SCALE_70B, rounds),
            REASONING: self._reasoning,
        }
        runs = {part: run for part, run in runs.items() if part in self._parts}
        if self._traffic:
            rates = RateStudy(self._inputs, self._model, self._progress)
            runs["request rates"] = partial(rates.claims, self._traffic)
        for part, run in runs.items():
            try:
                for claim in run():
                    self._progress(f"paced: {claim.claimed}: {claim.found or claim.workload}")
                    gains.claims.append(claim)
            except (KvlaneError, PeerUnavailableError, OSError, RuntimeError) as error:
                gains.claims.append(not_run(f"paced {part}", str(error)))

    def _assumptions(self) -> str:
        models = [self._model, LLAMA_70B] if BURSTS_70B in self._parts else [self._model]
        return " ".join(
            (
                "Paced: no GPU ran. vLLM's scheduler and the connectors are real, and the model "
                "is a stand-in that sleeps for each step and verifies the KV that it is given.",
                *(model.origin for model in models),
                f"The engine has steps of {pace.BATCH_TOKENS:,} tokens and its own cache of "
                f"{pace.CACHE_TOKENS:,}. Timed answers have one token, as on a prefill node. "
                "KV and link shrink alike, so the rows show scheduling, not the cost of copies.",
                f"Tokens and time shrink by {self._inputs.paced_scale} for request rates and by "
                f"{_SCALE_70B} for 70B, which magnifies fixed delays as much.",
            )
        )

    def _bursts(self, model: PacedModel, scale: int, rounds: int) -> Iterator[GainClaim]:
        cases, links = workloads.bursts(self._inputs.paced_seed), self._inputs.links_gb_per_s()
        prompts = [prompt for trial in cases.values() for _, prompt in trial.arrivals]
        stored_tokens = workloads.distinct_tokens(prompts) * len(links) * len(_RULES) * rounds
        with ExitStack() as undo:
            self._progress(f"paced: storing the prefixes for {model.name}")
            side = PacedSide(KVLANE, self._python, stored_tokens // scale, undo)
            side.store(cases.values(), scale)
            means_s: dict[str, dict[str, list[float]]] = defaultdict(dict)

            def measure(rule: str, link_gb_per_s: float) -> None:
                self._progress(f"paced: {model.name}, {link_gb_per_s:g} GB/s, {rule}")
                if (
                    not side.begin(model, scale, link_gb_per_s, _RULES.get(rule))
                    and rule == _ALWAYS
                ):
                    raise RuntimeError("the engine loads nothing from its store")
                for case, trial in cases.items():
                    means_s[case][rule] = [mean(side.serve(trial)[0]) for _ in range(rounds)]

            measure(_NO_CACHE, links[0])
            for link_gb_per_s in links:
                for rule in _RULES:
                    measure(rule, link_gb_per_s)
                for case in cases:
                    yield burst_claim(model.name, case, link_gb_per_s, means_s[case])

    def _reasoning(self) -> Iterator[GainClaim]:
        self._progress("paced: chats with reasoning")
        with ExitStack() as undo:
            stored, prompts = PacedSide(KVLANE, self._python, 0, undo).chat_with_reasoning()
        yield GainClaim(
            f"chats with reasoning store at most {_STORED_TARGET:g} x the prompts' bytes",
            verdict(0 < stored <= _STORED_TARGET * prompts),
            f"{stored / prompts:.2f} times: {stored:,} bytes for {prompts:,}",
            PACED,
            "each turn has 100 new tokens, 400 of reasoning that the next one drops, 50 of answer",
        )
