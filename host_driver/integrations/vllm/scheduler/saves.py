"""Chooses the blocks that a request saves: those that a later hit can need, and the agent lacks.

That is all of its full attention, but a window only where a prompt can resume. vLLM chooses the
recurrent states by the same rule, and offers them by itself.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from host_driver.integrations.vllm.protocol.groups import FULL, STATE, WINDOW
from host_driver.integrations.vllm.scheduler.tracked import Tracked

NULL_BLOCK = 0
"""vLLM's block for positions that hold no data, such as those before a window."""
_TEMPLATE_TOKENS = 16
"""A chat template may change so many of a prompt's last tokens in the next turn."""

BlockTables = Sequence[Sequence[int]]
"""A request's block ids, by group and position."""
Choices = Iterator[tuple[int, range]]
"""Groups, each with the positions of some blocks."""


def new_blocks(tracked: Tracked, end: int) -> Choices:
    """Choose among the blocks between ``planned`` and ``end``."""
    yield from _full_attention(tracked, max(tracked.planned, tracked.shared), end)
    for at, group in tracked.groups.of_kind(WINDOW).items():
        points = _resume_points(tracked, end + group.reach_tokens)
        yield from _take_windows(tracked, at, points, end)


def evicted_blocks(tracked: Tracked, end: int) -> Choices:
    """Choose the blocks of the engine's own hit that the agent lacks, once that is known."""
    lookup = tracked.unchecked
    if lookup is not None and lookup.stored_before is not None:
        tracked.unchecked = None
        yield from _full_attention(tracked, lookup.stored_before, min(lookup.start_tokens, end))


def last_windows(tracked: Tracked, computed: int, tables: BlockTables) -> Choices:
    """Choose the windows at the end of an answer, if vLLM still has all that a hit there needs."""
    groups = tracked.groups
    end = min(tracked.planned, tracked.params.max_offload_tokens, computed)
    end -= end % groups.hit_tokens
    if end <= tracked.stored or (groups.of_kind(STATE) and end not in tracked.states):
        return
    chosen = [
        run for at in groups.of_kind(WINDOW) for run in _take_windows(tracked, at, [end], end)
    ]
    if not any(NULL_BLOCK in tables[at][blocks.start : blocks.stop] for at, blocks in chosen):
        yield from chosen


def prompt_ends(tracked: Tracked) -> range:
    """Return the lengths of the hits that end within a prompt's last tokens."""
    groups = tracked.groups
    tokens = tracked.request.num_prompt_tokens
    named = groups.named_tokens(tokens // groups.hash_tokens)
    last = min(tokens - 1, named, tracked.params.max_offload_tokens)
    first = min(groups.named_tokens((tokens - _TEMPLATE_TOKENS) // groups.hash_tokens), last)
    return range(first - first % groups.hit_tokens, last + 1, groups.hit_tokens)


def _full_attention(tracked: Tracked, start: int, end: int) -> Choices:
    for at, group in tracked.groups.of_kind(FULL).items():
        yield at, range(start // group.block_tokens, end // group.block_tokens)


def _take_windows(tracked: Tracked, at: int, points: Sequence[int], end: int) -> Choices:
    """Choose the unsaved blocks before ``end`` of one group's windows at rising ``points``."""
    group = tracked.groups.each[at]
    saved = tracked.windows.setdefault(at, set())
    new = set[int]()
    stop = tracked.stored // group.block_tokens
    for point in points:
        first = max(group.needed(point).start, stop)
        stop = max(min(point, end) // group.block_tokens, stop)
        new.update(range(first, stop))
    positions = sorted(new - saved)
    saved |= new
    for _, run in groupby(enumerate(positions), lambda pair: pair[1] - pair[0]):
        adjacent = [position for _, position in run]
        yield at, range(adjacent[0], adjacent[-1] + 1)


def _resume_points(tracked: Tracked, most: int) -> list[int]:
    """Return the lengths of the hits that later prompts are likely to ask for."""
    groups = tracked.groups
    request = tracked.request
    step = groups.hit_tokens
    limit = tracked.params.max_offload_tokens
    points = set(prompt_ends(tracked))
    points.update(each - each % step for each in (tracked.shared, request.shared_prefix_boundary))
    least = max(tracked.planned + 1, tracked.local)
    if interval := groups.retention_tokens:
        points.update(range(least + -least % interval, most + 1, interval))
    return sorted(point for point in points if least <= point <= limit)
