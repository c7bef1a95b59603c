"""Serves the sessions of AI agents with one vLLM server for each side, which take turns."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random

from kvlane_tools.bench.gains.claims import GainsInputs
from kvlane_tools.bench.gains.session_figures import (
    ENGINE,
    IDEAL,
    LMCACHE,
    MOONCAKE,
    NO_TIER,
    ON_PCIE,
    ON_UDP,
    RoundFigures,
    SessionFigures,
)
from kvlane_tools.bench.gains.sessions import (
    BATCH_REQUESTS,
    BLOCK_TOKENS,
    WORDS,
    ScaledTurn,
    SessionPlan,
    SessionText,
    nearest_to_median,
    read_traced_sessions,
)
from kvlane_tools.bench.peers.interface import PeerUnavailableError
from kvlane_tools.bench.peers.servers import ProcessClocks
from kvlane_tools.bench.peers.tiers import Tier, TierStarter
from kvlane_tools.bench.peers.vllm_server import Completion, EngineCounts, EngineShape, VllmServer
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.bench.workload import PCIE, UDP

_WARM_UP_TOKENS, _WARM_UP_TRIES = 2 * BLOCK_TOKENS + 2, 10
_QUIET_S, _QUIET_SHARE, _MOST_QUIET_LOOKS = 0.03, 0.2, 100
"""A side is at rest when it takes less than this share of a core for this time."""
_TIERS: dict[str, Callable[[TierStarter], Tier]] = {
    NO_TIER: lambda _: Tier(),
    IDEAL: lambda _: Tier(),
    ON_PCIE: lambda starter: starter.kvlane(PCIE),
    ON_UDP: lambda starter: starter.kvlane(UDP),
    LMCACHE: TierStarter.lmcache,
    MOONCAKE: TierStarter.mooncake,
}


class Side:
    """An engine and its store."""

    def __init__(self, shape: EngineShape, tier: Tier, undo: ExitStack) -> None:
        self.server, self._tier = VllmServer(shape.command(), tier, undo), tier
        self._clocks = ProcessClocks({})
        self._texts: dict[str, SessionText] = {}
        self._first_counts = EngineCounts(0, 0, 0)
        self.rounds: list[RoundFigures] = []

    def warm_up(self) -> None:
        """Compute, save and load once, because first calls import and compile."""
        self.server.wait_until_ready()
        request = Completion(Random(0).choices(WORDS, k=_WARM_UP_TOKENS), 2)
        self.server.complete([request])
        for _ in range(_WARM_UP_TRIES):
            self.server.empty_own_cache()
            self.server.complete([request])
            if not self._tier.connector or self.server.counts().loaded_tokens:
                leaders = {ENGINE: self.server.process.pid, **self._tier.leaders}
                self._clocks = ProcessClocks(leaders)
                return
        raise RuntimeError("the engine loads nothing from its store")

    def processor_s(self) -> float:
        """Return the processor time of all processes so far."""
        return sum(self._clocks.read_s().values())

    def begin_round(self, plan: SessionPlan) -> None:
        """Give the sessions new tokens, so that no earlier round's blocks hit."""
        names = {turn.session for turn in plan.turns}
        self._texts = {name: SessionText(f"{len(self.rounds)} {name}") for name in names}
        self._first_counts = self.server.counts()
        self.rounds.append(RoundFigures())

    def serve(self, wave: Sequence[ScaledTurn]) -> None:
        """Send a wave. Processor time counts until the side rests, so that it includes saves."""
        figures, texts = self.rounds[-1], [self._texts[turn.session] for turn in wave]
        requests = [
            Completion(text.prompt(turn), turn.answer_tokens)
            for text, turn in zip(texts, wave, strict=True)
        ]
        before_s, began_s = self._clocks.read_s(), time.perf_counter()
        answers = self.server.complete(requests)
        figures.wave_s.append(time.perf_counter() - began_s)
        self._wait_for_rest()
        for name, seconds in self._clocks.read_s().items():
            figures.processor_s[name] = figures.processor_s.get(name, 0) + seconds - before_s[name]
        for text, request, answer in zip(texts, requests, answers, strict=True):
            text.last_answer = answer
            figures.tokens += len(request.prompt) + len(answer)
        figures.answers += answers

    def _wait_for_rest(self) -> None:
        for _ in range(_MOST_QUIET_LOOKS):
            before_s = self.processor_s()
            time.sleep(_QUIET_S)
            if self.processor_s() - before_s < _QUIET_SHARE * _QUIET_S:
                return

    def end_round(self) -> None:
        """Add the engine's counters to the round's figures."""
        figures, first, last = self.rounds[-1], self._first_counts, self.server.counts()
        figures.computed_tokens = last.computed_tokens - first.computed_tokens
        figures.loaded_tokens = last.loaded_tokens - first.loaded_tokens
        figures.preemptions = last.preemptions - first.preemptions


class SessionStudy:
    """The sessions that the inputs choose, and their replay on all sides."""

    def __init__(self, inputs: GainsInputs, progress: Progress) -> None:
        """Read the trace, so that a bad one is refused before anything runs."""
        self._inputs, self._progress = inputs, progress
        path = Path(inputs.sessions)
        sessions = nearest_to_median(read_traced_sessions(path), inputs.session_count)
        self._plan = plan = SessionPlan.of(sessions, inputs.session_scale)
        self._shape = EngineShape(
            python=inputs.python(),
            model=inputs.model,
            block_tokens=BLOCK_TOKENS,
            cache_blocks=plan.own_blocks,
            longest_tokens=max(turn.tokens for turn in plan.turns),
            batch_requests=BATCH_REQUESTS,
        )
        self._sides: dict[str, Side] = {}
        self._undo: dict[str, ExitStack] = {}
        self._figures = SessionFigures(
            {
                "trace": path.name,
                "sessions": [session.name for session in sessions],
                "session_count": len(sessions),
                "scale": inputs.session_scale,
                "requests": len(plan.turns),
                "prompt_tokens": sum(len(turn.marks) for turn in plan.turns),
                "answer_tokens": sum(turn.answer_tokens for turn in plan.turns),
                "context_blocks": plan.context_blocks,
                "own_blocks": plan.own_blocks,
                "ideal_blocks": plan.ideal_blocks,
                "distinct_blocks": plan.distinct_blocks,
            }
        )

    def run(self) -> SessionFigures:
        """Measure every side that starts, and end all processes."""
        with ExitStack() as undo:
            self._start(undo)
            for number in range(1, self._inputs.session_rounds + 1):
                self._round(number)
        self._figures.rounds = {name: side.rounds for name, side in self._sides.items()}
        return self._figures

    def _start(self, undo: ExitStack) -> None:
        ideal = replace(self._shape, cache_blocks=self._plan.ideal_blocks)
        for name, start_tier in _TIERS.items():
            self._progress(f"starting vLLM: {name}")
            shape = ideal if name == IDEAL else self._shape
            self._undo[name] = own = undo.enter_context(ExitStack())
            starter = TierStarter(shape.python, self._inputs.store_bytes, BLOCK_TOKENS, own)
            with self._may_fail(name):
                self._sides[name] = Side(shape, start_tier(starter), own)
        for name, side in [*self._sides.items()]:
            with self._may_fail(name):
                side.warm_up()

    def _round(self, number: int) -> None:
        names = [*self._sides]
        if number > self._inputs.session_rounds_without_tier:
            names = [name for name in names if name != NO_TIER]
        self._in_turn(names, lambda side: side.begin_round(self._plan))
        for place, wave in enumerate(self._plan.waves, 1):
            self._progress(f"round {number}, wave {place} of {len(self._plan.waves)}")
            names.reverse()
            self._in_turn(names, partial(self._serve, wave))
        self._in_turn(names, Side.end_round)

    def _serve(self, wave: Sequence[ScaledTurn], side: Side) -> None:
        others = [other for other in self._sides.values() if other is not side]
        before_s = sum(other.processor_s() for other in others)
        side.serve(wave)
        spent_s = sum(other.processor_s() for other in others) - before_s
        side.rounds[-1].others_processor_s += spent_s

    def _in_turn(self, names: Sequence[str], step: Callable[[Side], None]) -> None:
        for name in names:
            if name in self._sides:
                with self._may_fail(name):
                    step(self._sides[name])

    @contextmanager
    def _may_fail(self, name: str) -> Iterator[None]:
        """Drop a side that fails, with all its figures, so that the others still run."""
        try:
            yield
        except PeerUnavailableError as error:
            self._drop(name, str(error))
        except (OSError, RuntimeError) as error:
            side = self._sides.get(name)
            said = f"; {side.server.process.last_output()}" if side else ""
            self._drop(name, f"{error}{said}")

    def _drop(self, name: str, cause: str) -> None:
        self._sides.pop(name, None)
        self._undo[name].close()
        self._figures.not_run[name] = cause
        self._progress(f"{name} is not run: {cause}")
