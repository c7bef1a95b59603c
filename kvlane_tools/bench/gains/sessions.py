"""The workload of AI agents: which sessions of a trace run, how they shrink, and in which order."""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from kvlane.errors import ConfigError, TraceFormatError
from kvlane_tools.bench.agent_sessions import HASH_TOKENS, session_lines

BLOCK_TOKENS = 32
"""vLLM's least block on a processor."""
BATCH_REQUESTS = 2
"""Requests that an engine runs at once; the others wait in its queue."""
WORDS = range(100, 250)
"""Tokens that every vocabulary has."""


class TracedTurn(NamedTuple):
    """A request, as long as in the trace."""

    hashes: tuple[int, ...]
    """A number for each 64 tokens of the prompt."""
    answer_tokens: int
    time_s: float = 0


class TracedSession(NamedTuple):
    """A line of the trace."""

    name: str
    turns: list[TracedTurn]

    @property
    def prompt_tokens(self) -> int:
        """The session's length: the sum of its prompts."""
        return HASH_TOKENS * sum(len(turn.hashes) for turn in self.turns)


class ScaledTurn(NamedTuple):
    """A request for the engine."""

    session: str
    marks: tuple[int, ...]
    """A number for each token of the prompt. In a session, number and place identify the token."""
    answer_tokens: int

    @property
    def tokens(self) -> int:
        """The length of prompt and answer."""
        return len(self.marks) + self.answer_tokens


def read_traced_sessions(path: Path) -> list[TracedSession]:
    """Read the sessions of kv-cache-tester, one on each line, without their subagents."""
    sessions = []
    for number, line in enumerate(session_lines(path), 1):
        try:
            sessions += [_session_of(json.loads(line), number)] if line.strip() else []
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
            raise TraceFormatError(
                f"{path}, line {number} is no session; each line needs requests with hash_ids "
                f"and out"
            ) from None
    return [session for session in sessions if session.turns]


def _session_of(fields: Any, line_number: int) -> TracedSession:
    requests = [each for each in fields["requests"] if "requests" not in each]
    turns = [
        TracedTurn(tuple(map(int, each["hash_ids"])), int(each["out"]), float(each.get("t") or 0))
        for each in requests
    ]
    name = f"{fields['id']}" if "id" in fields else f"line {line_number}"
    return TracedSession(name, [turn for turn in turns if turn.hashes])


def nearest_to_median(sessions: Sequence[TracedSession], count: int) -> list[TracedSession]:
    """Choose the sessions whose lengths are nearest to the median. The earlier one wins a tie."""
    if len(sessions) < count:
        raise ConfigError(
            f"session_count is {count}, but the trace has {len(sessions)} sessions; lower it"
        )
    median = statistics.median(session.prompt_tokens for session in sessions)
    return sorted(sessions, key=lambda session: abs(session.prompt_tokens - median))[:count]


def scaled(session: str, turn: TracedTurn, scale: int) -> ScaledTurn:
    """Keep the last of each ``scale`` tokens. A prompt or an answer has at least one."""
    places = range(scale - 1, HASH_TOKENS * len(turn.hashes), scale)
    marks = tuple(turn.hashes[place // HASH_TOKENS] for place in places)
    return ScaledTurn(session, marks or turn.hashes[-1:], max(round(turn.answer_tokens / scale), 1))


@dataclass(frozen=True, slots=True)
class SessionPlan:
    """The requests of a round. Those of one wave are sent together."""

    waves: list[list[ScaledTurn]]

    @classmethod
    def of(cls, sessions: Sequence[TracedSession], scale: int) -> SessionPlan:
        """Spread each session's turns evenly over the waves, so that all last equally long."""
        count = max(len(session.turns) for session in sessions)
        waves: list[list[ScaledTurn]] = [[] for _ in range(count)]
        for place, session in enumerate(sessions, 1):
            name = f"{place}: {session.name}"  # names may repeat
            for number, turn in enumerate(session.turns):
                waves[number * count // len(session.turns)].append(scaled(name, turn, scale))
        return cls(waves)

    @property
    def turns(self) -> list[ScaledTurn]:
        """All requests, in the order of sending."""
        return [turn for wave in self.waves for turn in wave]

    @property
    def own_blocks(self) -> int:
        """The least cache in which every batch fits."""
        sizes = [sorted(_blocks(turn.tokens) for turn in wave) for wave in self.waves]
        return max(sum(each[-BATCH_REQUESTS:]) for each in sizes)

    @property
    def context_blocks(self) -> int:
        """The sum of the sessions' longest contexts."""
        longest: dict[str, int] = {}
        for turn in self.turns:
            longest[turn.session] = max(longest.get(turn.session, 0), _blocks(turn.tokens))
        return sum(longest.values())

    @property
    def ideal_blocks(self) -> int:
        """A cache that evicts nothing in a round, whatever the sessions rewrite."""
        blocks = 0
        last: dict[str, tuple[int, ...]] = {}
        for turn in self.turns:
            kept = _common_length(last.get(turn.session, ()), turn.marks)
            blocks += _blocks(turn.tokens) - max(kept - 1, 0) // BLOCK_TOKENS
            last[turn.session] = turn.marks
        return max(blocks, self.own_blocks)

    @property
    def distinct_blocks(self) -> int:
        """The whole blocks that a round computes, which a store that evicts nothing then holds."""
        texts = {turn.session: SessionText(turn.session) for turn in self.turns}
        chains: dict[tuple[int, ...], int] = {}
        for turn in self.turns:
            text = texts[turn.session]
            tokens = text.prompt(turn)
            text.last_answer = [WORDS.stop] * turn.answer_tokens
            tokens += text.last_answer[:-1]  # an answer's last token has no KV
            parent = -1
            for end in range(BLOCK_TOKENS, len(tokens) + 1, BLOCK_TOKENS):
                parent = chains.setdefault((parent, *tokens[end - BLOCK_TOKENS : end]), len(chains))
        return len(chains)


def _blocks(tokens: int) -> int:
    return -(-tokens // BLOCK_TOKENS)


def _common_length(first: Iterable[int], second: Iterable[int]) -> int:
    length = 0
    for one, other in zip(first, second, strict=False):
        if one != other:
            break
        length += 1
    return length


class SessionText:
    """The tokens of one session in one round. Equal seeds and answers give equal prompts."""

    def __init__(self, seed: str) -> None:
        self._random = Random(seed)
        self._tokens: dict[tuple[int, int], int] = {}
        self._last_marks: tuple[int, ...] = ()
        self.last_answer: list[int] = []
        """The caller sets it after each turn."""

    def prompt(self, turn: ScaledTurn) -> list[int]:
        """Return the next prompt. The last answer begins where it parts from the last prompt."""
        keys = list(enumerate(turn.marks))
        kept = _common_length(self._last_marks, turn.marks)
        for key, token in zip(keys[kept:], self.last_answer, strict=False):
            self._tokens.setdefault(key, token)
        self._last_marks = turn.marks
        return [self._tokens.setdefault(key, self._random.choice(WORDS)) for key in keys]
