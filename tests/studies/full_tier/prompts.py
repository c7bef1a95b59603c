"""The prompts of the study ``hits`` as chains of block numbers, and an ideal cache for them."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from random import Random

import numpy as np

from kvlane.errors import ConfigError
from kvlane.trace import Request
from kvlane_tools.bench.agent_sessions import HASH_TOKENS, AgentTurn
from kvlane_tools.planning.accesses import flatten
from kvlane_tools.replay.chat import BLOCK_TOKENS

Prompt = list[int]
MAX_ACCESSES = 20_000_000
_SESSION_EVERY_S = 20
_LONGEST_PAUSE_S = 900
_BLOCK_HASHES = BLOCK_TOKENS // HASH_TOKENS


def of_requests(requests: Iterable[Request], passes: int) -> list[Prompt]:
    """Repeat a trace, with new blocks in each pass."""
    accesses = flatten(requests)
    _check_accesses(passes * len(accesses.blocks))
    chains = [each for each in np.split(accesses.blocks, accesses.request_ends) if len(each)]
    return [
        (chain + number * len(accesses.keys)).tolist()
        for number in range(passes)
        for chain in chains
    ]


def of_sessions(sessions: list[list[AgentTurn]], passes: int) -> list[Prompt]:
    """Start shuffled sessions at a steady rate, each with new blocks. The prompts end with the
    starts, because the load would thin out after them."""
    hashes = sum(len(turn.hashes) for session in sessions for turn in session)
    _check_accesses(passes * hashes // _BLOCK_HASHES)
    starting = sessions * passes
    Random(1).shuffle(starting)
    numbers: dict[tuple[int, int], int] = {}
    timed: list[tuple[float, Prompt]] = []
    for index, session in enumerate(starting):
        for at_s, turn in _timed_turns(session, index * _SESSION_EVERY_S):
            if at_s > len(starting) * _SESSION_EVERY_S:
                break
            prompt = []
            parent = ~index
            for last_hash in turn.hashes[_BLOCK_HASHES - 1 :: _BLOCK_HASHES].tolist():
                parent = numbers.setdefault((parent, last_hash), len(numbers))
                prompt.append(parent)
            timed.append((at_s, prompt))
    if not numbers:
        raise ConfigError(
            f"no prompt of {BLOCK_TOKENS} tokens comes before the last session has begun; "
            f"name longer sessions, or raise --passes"
        )
    return [prompt for _, prompt in sorted(timed) if prompt]


def _timed_turns(session: list[AgentTurn], at_s: float) -> Iterator[tuple[float, AgentTurn]]:
    previous_s = 0.0
    for turn in session:
        at_s += min(turn.at_s - previous_s, _LONGEST_PAUSE_S)
        previous_s = turn.at_s
        yield at_s, turn


def _check_accesses(count: int) -> None:
    if count > MAX_ACCESSES:
        raise ConfigError(
            f"the prompts have {count:,} blocks, and the limit is {MAX_ACCESSES:,}; "
            f"lower --passes, or shorten the trace"
        )


def lru_hits(prompts: Sequence[Prompt], capacity_blocks: int) -> list[int]:
    """Return each prompt's prefix hits in an LRU cache from which prompts leave by their ends."""
    cache: OrderedDict[int, None] = OrderedDict()
    hits = []
    for prompt in prompts:
        hits.append(len(list(takewhile(cache.__contains__, prompt))))
        for block in reversed(prompt):
            cache[block] = None
            cache.move_to_end(block)
        while len(cache) > capacity_blocks:
            cache.popitem(last=False)
    return hits
