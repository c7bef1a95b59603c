"""The requests of the paced rows, in a real model's tokens and seconds. All are seeded."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, count, islice, pairwise, takewhile
from random import Random
from typing import NamedTuple, Protocol

from kvlane.errors import ConfigError
from kvlane.trace import Request
from kvlane_tools.bench.agent_sessions import HASH_TOKENS
from kvlane_tools.bench.gains.sessions import TracedSession, TracedTurn
from kvlane_tools.bench.paced.pace import LONGEST_TOKENS
from kvlane_tools.replay.chat import LogNormal

MAX_SESSIONS = 256
"""The most concurrent sessions. A higher rate shortens their pauses."""
_PREFIX_TOKENS, _NEW_TOKENS, _MIX_REQUESTS = 8192, 64, 12
_LEAST_PAUSE_S, _LONGEST_PAUSE_S = 1.0, 120.0


class Prompt(NamedTuple):
    """A prompt as a row of pieces. Pieces of one number and place have the same tokens."""

    pieces: Sequence[int]
    piece_tokens: int

    @property
    def tokens(self) -> int:
        """The prompt's length."""
        return len(self.pieces) * self.piece_tokens


class Arrival(NamedTuple):
    """A prompt, and the time at which it is sent."""

    due_s: float
    prompt: Prompt


@dataclass(frozen=True, slots=True)
class Trial:
    """Requests, and the state that they meet."""

    arrivals: Sequence[Arrival]
    stored: Sequence[Prompt] = ()
    """The prefixes that the store has."""
    earlier: Sequence[Prompt] = ()
    """The prompts that the engine has served before, oldest first. Its own cache has the last."""

    def renewed(self, number: int) -> Trial:
        """Renumber the pieces that are not stored, so that no other run's blocks hit."""
        known = {piece for prompt in self.stored for piece in prompt.pieces}

        def renew(prompt: Prompt) -> Prompt:
            pieces = [each if each in known else _piece(number, each) for each in prompt.pieces]
            return Prompt(pieces, prompt.piece_tokens)

        arrivals = [Arrival(due_s, renew(prompt)) for due_s, prompt in self.arrivals]
        return Trial(arrivals, self.stored, self.earlier)


def distinct_tokens(prompts: Iterable[Prompt]) -> int:
    """Count the tokens of some prompts, and shared pieces once."""
    return sum({piece: each.piece_tokens for each in prompts for piece in each.pieces}.values())


def _piece(*names: int) -> int:
    return hash(names) % (1 << 62)  # the hash of integers is the same in every process


def _burst(seed: int, requests: Iterable[tuple[float, int, int]]) -> Trial:
    """Make unrelated requests, each from its time, its stored tokens and its new tokens."""
    arrivals, stored = [], []
    for number, (due_s, stored_tokens, new_tokens) in enumerate(requests):
        places = range((stored_tokens + new_tokens) // HASH_TOKENS)
        pieces = [_piece(seed, number, place) for place in places]
        arrivals.append(Arrival(due_s, Prompt(pieces, HASH_TOKENS)))
        if stored_tokens:
            stored.append(Prompt(pieces[: stored_tokens // HASH_TOKENS], HASH_TOKENS))
    return Trial(arrivals, stored)


def _mix(seed: int) -> Iterator[tuple[float, int, int]]:
    """Two in three requests are hits. Lengths are uniform on a logarithmic scale."""
    rng, due_s = Random(seed), 0.0
    for _ in range(_MIX_REQUESTS):
        prefix, new = int(2 ** rng.uniform(10, 15)), int(2 ** rng.uniform(6, 11))
        yield (due_s, prefix, new) if rng.random() < 2 / 3 else (due_s, 0, prefix + new)
        due_s += rng.expovariate(6)


_HIT, _MISS = (0.0, _PREFIX_TOKENS, _NEW_TOKENS), (0.0, 0, _PREFIX_TOKENS + _NEW_TOKENS)
TWELVE_HITS = "12 hits"


def bursts(seed: int) -> dict[str, Trial]:
    """Return the cases by name. The seed draws the mix of lengths."""
    cases = {
        "one hit": [_HIT],
        "one hit of 65,536": [(0.0, 65_536, _NEW_TOKENS)],
        TWELVE_HITS: [_HIT] * 12,
        "6 hits, 6 misses": [_HIT, _MISS] * 6,
        f"mix {seed}": list(_mix(seed)),
    }
    return {name: _burst(number, each) for number, (name, each) in enumerate(cases.items())}


def warm_up() -> list[Trial]:
    """Return two short misses and two short hits, with which every engine begins."""
    lone = [(0.0, 0, 2048 + _NEW_TOKENS), (0.0, 2048, _NEW_TOKENS)] * 2
    return [_burst(1000 + number, [request]) for number, request in enumerate(lone)]


class Traffic(Protocol):
    """A trace that can be played at any rate."""

    name: str

    def trial(self, requests_per_s: float) -> Trial:
        """Return requests that arrive at this mean rate."""


def _at_rate(times_s: Sequence[float], prompts: Sequence[Prompt], rate: float) -> list[Arrival]:
    stretch = len(times_s) / rate / times_s[-1]
    return [Arrival(stretch * at_s, each) for at_s, each in zip(times_s, prompts, strict=True)]


def _cut(pieces: Iterable[int], piece_tokens: int) -> Prompt:
    return Prompt([*islice(pieces, max(LONGEST_TOKENS // piece_tokens, 1))], piece_tokens)


class ChatTraffic:
    """The requests after the middle of a trace, in their order, with Poisson arrivals."""

    def __init__(
        self, name: str, trace: Sequence[Request], block_tokens: int, requests: int, seed: int
    ) -> None:
        self.name = name
        trace = [each for each in trace if each.block_ids]
        if len(trace) < 2 * requests:
            raise ConfigError(
                f"{name} has {len(trace)} prompts, and paced_requests needs twice {requests}; "
                f"name a longer trace, or lower it"
            )
        middle, rng = len(trace) // 2, Random(seed)
        prompts = [
            _cut(map(_piece, each.block_ids), block_tokens)
            for each in trace[middle - requests : middle + requests]
        ]
        self._earlier, self._prompts = prompts[:requests], prompts[requests:]
        known = {_piece(block) for each in trace[:middle] for block in each.block_ids}
        prefixes = ((*takewhile(known.__contains__, each.pieces),) for each in self._prompts)
        self._stored = [Prompt(each, block_tokens) for each in dict.fromkeys(prefixes) if each]
        self._times_s = [*accumulate(rng.expovariate(1) for _ in range(requests))]

    def trial(self, requests_per_s: float) -> Trial:
        """Return the same requests at every rate."""
        arrivals = _at_rate(self._times_s, self._prompts, requests_per_s)
        return Trial(arrivals, self._stored, self._earlier)


class _Turn(NamedTuple):
    at_s: float
    user: int
    play: int
    """The count of the user's earlier sessions."""
    hashes: tuple[int, ...]

    def prompt(self) -> Prompt:
        return _cut((_piece(self.user, self.play, each) for each in self.hashes), HASH_TOKENS)


class CodingTraffic:
    """Users who play sessions with their pauses. A higher rate means more users."""

    def __init__(
        self, name: str, sessions: Sequence[TracedSession], requests: int, seed: int
    ) -> None:
        if not sessions:
            raise ConfigError(f"{name} has no session; name a trace of kv-cache-tester")
        self.name, self._sessions, self._requests, self._seed = name, sessions, requests, seed
        pauses_s = [pause_s for each in sessions for pause_s in _pauses_s(each)]
        self._pause_s = sum(pauses_s) / len(pauses_s)

    def _turns_of(self, user: int) -> Iterator[_Turn]:
        """Yield a user's turns without end. Time 0 falls into the first session."""
        rng, at_s = Random(f"{self._seed} {user}"), 0.0
        for play in count():
            session = rng.choice(self._sessions)
            pauses_s = _pauses_s(session)
            if not play:
                at_s = -rng.random() * sum(pauses_s)
            for turn, pause_s in zip(session.turns, pauses_s, strict=True):
                yield _Turn(at_s, user, play, turn.hashes)
                at_s += pause_s

    def trial(self, requests_per_s: float) -> Trial:
        """Return the first requests after time 0. The store has each user's last prompt."""
        users = min(math.ceil(requests_per_s * self._pause_s), MAX_SESSIONS)
        last: dict[int, _Turn] = {}
        coming: list[_Turn] = []
        for user in range(users):
            turns = self._turns_of(user)
            while (turn := next(turns)).at_s <= 0:
                last[user] = turn
            coming += [turn, *islice(turns, self._requests - 1)]
        coming = sorted(coming)[: self._requests]
        prompts = [turn.prompt() for turn in coming]
        arrivals = _at_rate([turn.at_s for turn in coming], prompts, requests_per_s)
        stored = [last[user].prompt() for user in sorted({turn.user for turn in coming})]
        return Trial(arrivals, stored, [turn.prompt() for turn in sorted(last.values())])


def _pauses_s(session: TracedSession) -> list[float]:
    """Return the pause after each turn."""
    gaps_s = [after.time_s - before.time_s for before, after in pairwise(session.turns)]
    return [min(_LONGEST_PAUSE_S, max(_LEAST_PAUSE_S, gap_s)) for gap_s in (*gaps_s, math.inf)]


def synthetic_sessions(seed: int) -> list[TracedSession]:
    """Make sessions of about the shape of kv-cache-tester's: long prompts that grow slowly."""
    rng, sessions = Random(seed), []
    first, growth = LogNormal(20_000, 60_000), LogNormal(700, 4000)
    for number in range(32):
        tokens, time_s, turns = first.sample(rng), 0.0, []
        for _ in range(50):
            pieces = min(tokens, LONGEST_TOKENS) // HASH_TOKENS + 1
            turns.append(TracedTurn(tuple(range(pieces)), 1, time_s))
            tokens, time_s = tokens + growth.sample(rng), time_s + rng.expovariate(1 / 30)
        sessions.append(TracedSession(str(number), turns))
    return sessions
