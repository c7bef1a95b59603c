"""Adds to a trace the blocks of the answers that an engine would store.

A trace names only the blocks of prompts. A prompt continues a request if it shares exactly that
request's whole blocks, and it repeats the answer if it is long enough to hold it. The answer then
has that prompt's next blocks. Any other answer only takes room.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.vllm.scheduler.answer_rule import AnswerRule
from kvlane.errors import ConfigError
from kvlane.limits import MAX_PLANNED_ANSWER_BLOCKS, MAX_PLANNED_ANSWER_TOKENS
from kvlane_tools.planning.accesses import Accesses, hashed_keys

AUTO, ALWAYS, NEVER = "auto", "always", "never"
_UNKNOWN = -1

Numbers = NDArray[np.int64]


def with_answers(prompts: Accesses, block_tokens: int, saved: str) -> Accesses:
    """Append the stored blocks of each answer to those of its prompt."""
    ends, inputs = prompts.request_ends, prompts.input_tokens
    lengths = np.diff(ends, prepend=0)
    whole = inputs // block_tokens
    outputs = np.minimum(prompts.output_tokens, MAX_PLANNED_ANSWER_TOKENS)
    counts = (inputs + outputs) // block_tokens - whole
    counts *= (inputs > 0) & (abs(lengths - inputs / block_tokens) < 1)  # else the size is wrong
    if saved == NEVER or not counts.any():
        return prompts
    requests = np.repeat(np.arange(len(ends)), lengths)
    first_requests = requests[np.unique(prompts.blocks, return_index=True)[1]]
    earlier = _earlier_turns(prompts, whole, requests, first_requests)
    is_kept = (earlier != _UNKNOWN) & (inputs >= (inputs + prompts.output_tokens)[earlier])
    if saved == AUTO:
        counts *= np.fromiter(_choices(earlier, is_kept), np.bool_, len(counts))
    if counts.sum() > MAX_PLANNED_ANSWER_BLOCKS:
        raise ConfigError(
            f"the trace's answers have over {MAX_PLANNED_ANSWER_BLOCKS:,} blocks; "
            f"shorten it, or give --save-answers never"
        )
    answers, answer_ends = np.full(counts.sum(), _UNKNOWN), np.cumsum(counts)
    for later in np.flatnonzero(is_kept & (counts[earlier] > 0)).tolist():
        turn = earlier[later]
        start = ends[later] - lengths[later] + whole[turn]
        own = prompts.blocks[start : min(start + counts[turn], ends[later])]
        first = answer_ends[turn] - counts[turn]
        answers[first : first + len(own)] = np.where(first_requests[own] == later, own, _UNKNOWN)
    unread = np.flatnonzero(answers == _UNKNOWN)
    answers[unread] = len(prompts.keys) + np.arange(len(unread))
    return prompts._replace(
        blocks=np.insert(prompts.blocks, np.repeat(ends, counts), answers),
        keys=hashed_keys(len(prompts.keys) + len(unread)),
        request_ends=ends + answer_ends,
        answer_blocks=counts,
    )


def _earlier_turns(
    prompts: Accesses, whole: Numbers, requests: Numbers, first_requests: Numbers
) -> Numbers:
    """Return the request that each one is the first to continue, or ``_UNKNOWN``.

    ``requests`` has an entry for each access, and ``first_requests`` one for each distinct block.
    """
    ends, inputs = prompts.request_ends, prompts.input_tokens
    is_known = first_requests[prompts.blocks] < requests
    known = np.bincount(requests[is_known], minlength=len(ends))
    later = np.flatnonzero(known)
    starts = ends - np.diff(ends, prepend=0)
    turns = first_requests[prompts.blocks[starts[later] + known[later] - 1]]
    continues = (turns < later) & (whole[turns] == known[later]) & (inputs[turns] < inputs[later])
    turns, firsts = np.unique(turns[continues], return_index=True)
    earlier = np.full(len(ends), _UNKNOWN)
    earlier[later[continues][firsts]] = turns
    return earlier


def _choices(earlier: Numbers, is_kept: NDArray[np.bool_]) -> Iterator[bool]:
    """Yield for each request whether the vLLM connector would save its answer."""
    rule, turns = AnswerRule(may_reason=False), earlier.tolist()
    for turn, was_kept in zip(turns, is_kept.tolist(), strict=True):
        if turn != _UNKNOWN and turns[turn] == _UNKNOWN:
            rule.learn(was_kept=was_kept)
        yield rule.saves(None if turn == _UNKNOWN else was_kept)
