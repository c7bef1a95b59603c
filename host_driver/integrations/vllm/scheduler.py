"""The connector's scheduler side: looks prompts up, and plans the loads and saves of each step.

A background thread runs one lookup per request.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from host_driver.integrations.vllm.adapters import AdapterSuffixes
from host_driver.integrations.vllm.figures import Figures
from host_driver.integrations.vllm.gain import Gain
from host_driver.integrations.vllm.groups import STATE, CacheGroups
from host_driver.integrations.vllm.held_blocks import HeldBlocks, UncertainBlocks
from host_driver.integrations.vllm.lookup import Hit, Names, StoredParts, longest_hit
from host_driver.integrations.vllm.plan import BlockRun, StepPlan
from host_driver.integrations.vllm.sessions import SessionConversations

_ANSWER_WAIT_S = 0.002
"""The wait for a lookup, ten times its usual time. A later answer is used in a later step."""
_EPOCH_BYTES = 16
_NULL_BLOCK = 0
"""vLLM's block for positions that hold no data, such as those before a window."""

BlockTables = Sequence[Sequence[int]]
"""A request's block ids, by group and position."""

_logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Tracked:
    """One request, from its arrival to its end. All counts are tokens."""

    request: Any
    suffix: bytes
    """Appended to each block hash: the LoRA adapter's suffix and the reset epoch."""
    answer: Future[Hit]
    due: float
    """The lookup's deadline."""
    stored: int | None = None
    """The length of the hit; None while the lookup runs."""
    shared: int = 0
    """The length of the stored full attention, if it goes beyond the hit."""
    planned: int = 0
    """The length of the prefix that is stored or planned to be saved."""
    local: int = 0
    """The length of the hit in vLLM's own cache at the last query."""
    loading: list[int] = field(default_factory=list)
    """The ids of the blocks being loaded, which follow the local ones."""
    states: set[int] = field(default_factory=set)
    """The lengths at which it has saved its states."""
    saves: int = 0
    """The number of its unfinished saves."""
    has_ended: bool = False
    has_run: bool = False
    """Whether it has been in a step since it last waited. Until then, vLLM counts tokens as
    computed that this connector or another is still loading."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Duties:
    """The optional work of a scheduler side."""

    loads: bool = True
    saves: bool = True
    uncertain: UncertainBlocks | None = None
    """Given when blocks load layer by layer."""
    block_bytes: Sequence[int] = ()
    """One rank's bytes in a block of each group. Given if slow loads are to be declined."""
    announce: Callable[[Any, bytes, int, range], None] | None = None
    """Takes a request, its suffix, a group and the positions of blocks that may be stored."""
    sessions: SessionConversations | None = None


class SchedulerSide:
    """Answers vLLM's scheduler and makes the plan of each step."""

    def __init__(
        self,
        parts: StoredParts,
        groups: CacheGroups,
        held: HeldBlocks,
        deadline_s: float,
        duties: Duties = Duties(),
    ) -> None:
        """``deadline_s`` limits a lookup with its queueing."""
        self._parts, self._groups, self.held = parts, groups, held
        self._deadline_s, self._duties, self._uncertain = deadline_s, duties, duties.uncertain
        self._asking = ThreadPoolExecutor(1, thread_name_prefix="kvlane-match")
        self._tracked: dict[str, _Tracked] = {}
        self._plan = StepPlan()
        self._saving: dict[int, tuple[_Tracked, int, range]] = {}
        """The request, group and positions of each unfinished save, by ticket."""
        self._patience_s = _ANSWER_WAIT_S
        """The wait left in this step. After one timeout, other lookups are not waited for."""
        self._epoch = b""
        self._adapters = AdapterSuffixes()
        self.figures, self.gain = Figures(), Gain()

    def add(self, request: Any) -> None:
        """Track a new request and start its lookup."""
        if request.request_id in self._tracked:
            return
        suffix = self._adapters.of(request.lora_request) + self._epoch
        tracked = _Tracked(request, suffix, Future(), time.monotonic() + self._deadline_s)
        self._tracked[request.request_id] = tracked
        # The last token must be computed to know the next.
        most = min(request.num_tokens - 1, self._hashed_tokens(request))
        most -= most % self._groups.hit_tokens
        if most > 0 and self._duties.loads and not _wants_all_computed(request):
            names = partial(self._groups.names, list(request.block_hashes), suffix)
            tracked.answer = self._asking.submit(self._ask, names, most)
        else:
            tracked.stored = 0

    def loadable_tokens(self, request: Any, local_tokens: int) -> int | None:
        """Count the loadable tokens after the local ones. None makes vLLM ask again later."""
        self.add(request)
        tracked = self._tracked[request.request_id]
        if tracked.stored is None and not self._await_answer(tracked):
            return None
        tracked.local, end = local_tokens, tracked.stored or 0
        local_blocks = local_tokens // self._groups.hit_tokens
        if self._uncertain and self._uncertain.are_found_by(request, local_blocks):
            return None
        if tracked.shared > local_tokens:
            # Prompts part here. vLLM then keeps this state too, as it does for its own cache.
            request.shared_prefix_boundary = max(request.shared_prefix_boundary, tracked.shared)
        if end > local_tokens and self._is_too_slow(local_tokens, end):
            self.figures.add(declined_tokens=end - local_tokens)
            tracked.stored = end = 0
        return max(end - local_tokens, 0)

    def allocated(self, request: Any, tables: BlockTables, external_tokens: int) -> None:
        """Plan a load into the blocks that vLLM has allocated."""
        if not external_tokens:
            return
        tracked = self._tracked[request.request_id]
        tracked.loading = []
        for group, blocks in enumerate(self._needed(tracked.local, external_tokens)):
            block_ids = list(tables[group][blocks.start : blocks.stop])
            tracked.loading += block_ids
            names = self._names(tracked, group, blocks)
            self._plan.loads.append(BlockRun(request.request_id, names, block_ids, group))
        self.gain.loaded_tokens += external_tokens
        if self._uncertain:
            self._uncertain.add(request, tracked.local // self._groups.hit_tokens, tables[0])

    def plan_step(self, output: Any) -> StepPlan:
        """Return the workers' plan for the step that vLLM has just scheduled."""
        for request_id in output.preempted_req_ids or ():
            self.gain.count_computed(request_id, 0, has_left=True)
            if tracked := self._tracked.get(request_id):
                tracked.loading, tracked.has_run = [], False
        block_state = output.kv_connector_block_state
        step_tokens = sum(output.num_scheduled_tokens.values())
        for request_id, tokens in output.num_scheduled_tokens.items():
            tracked = self._tracked[request_id]
            tracked.has_run = True
            start, certain = tracked.request.num_computed_tokens, _certain_tokens(tracked.request)
            self.gain.count_computed(request_id, certain)
            self.gain.count_scheduled(request_id, start, tracked.request.num_tokens, step_tokens)
            # A failed load by layer makes this step's results wrong, so the next step saves them.
            computed = certain if self._uncertain else start + tokens
            self._save_up_to(tracked, computed, partial(block_state.get_block_ids, request_id))
        for request_id, offers in block_state.boundary_state_offloads.items():
            if request_id in self._tracked and self._duties.saves:
                self._save_states(self._tracked[request_id], offers)
        if self._uncertain:
            self._uncertain.begin_step()
        plan, self._plan = self._plan, StepPlan()
        self._patience_s = _ANSWER_WAIT_S
        return plan

    def worker_reported(
        self, missing: Collection[int], ended: Collection[str], failed: Collection[str] = ()
    ) -> None:
        """Record the blocks that failed to load, the requests whose loads have ended, and those
        among them that vLLM computes from their start."""
        if not missing and not ended:
            return
        if self._uncertain:
            self._uncertain.settle(missing)
        for request_id, tracked in self._tracked.items():
            if not tracked.loading:
                continue
            gaps = [i for i, block_id in enumerate(tracked.loading) if block_id in missing]
            if gaps or request_id in failed:
                # Never promise a lost block again. Ranks may report their gaps separately.
                arrived = tracked.local + gaps[0] * self._groups.hit_tokens if gaps else 0
                promised = tracked.stored or 0
                tracked.stored = tracked.planned = min(promised, arrived)
                self.gain.loaded_tokens -= max(promised - max(arrived, tracked.local), 0)
            if request_id in ended:
                tracked.loading = []

    def saves_ended(self, tickets: Iterable[int]) -> None:
        """Record the end of saves in one worker; a ticket appears once for each."""
        for ticket in self.held.release(tickets):
            tracked, group, blocks = self._saving.pop(ticket)
            self._announce(tracked, group, blocks)
            tracked.saves -= 1
            self._end_turn(tracked)

    def finished(self, request: Any, tables: BlockTables) -> None:
        """Save a request's last blocks, and forget it."""
        self.gain.count_computed(request.request_id, _certain_tokens(request), has_left=True)
        tracked = self._tracked.pop(request.request_id, None)
        if tracked is not None and tracked.has_run:
            self._save_up_to(tracked, _certain_tokens(request), lambda: tables)
            tracked.has_ended = True
            self._end_turn(tracked)

    def _end_turn(self, tracked: _Tracked) -> None:
        """Commit an ended request once its blocks are stored. A template may cut its answer."""
        request, sessions = tracked.request, self._duties.sessions
        if sessions and tracked.has_ended and not tracked.saves:
            ends = *tracked.states, tracked.stored or 0, request.num_prompt_tokens - 1
            names = partial(self._groups.names, request.block_hashes, tracked.suffix)
            sessions.end_turn(request, names, tracked.planned, ends)

    def forget_all(self) -> None:
        """Hide all stored blocks, because the weights may have changed.

        Running requests may mix old and new weights, so they get names that no lookup will use.
        """
        self._epoch = os.urandom(_EPOCH_BYTES)
        for tracked in self._tracked.values():
            tracked.suffix = os.urandom(_EPOCH_BYTES)

    def close(self) -> None:
        """End the connection."""
        self._asking.shutdown(cancel_futures=True)
        if self._duties.sessions:
            self._duties.sessions.close()
        self._parts.close()

    def _ask(self, names: Names, most_tokens: int) -> Hit:
        try:
            found = longest_hit(self._parts, self._groups, names, most_tokens)
        except Exception:
            # An exception in the future would crash vLLM's scheduler.
            _logger.exception("kvlane: blocks were not looked up")
            found = Hit(0, 0)
        size = self._groups.hit_tokens
        self.figures.add(asked_blocks=most_tokens // size, found_blocks=found.tokens // size)
        return found

    def _await_answer(self, tracked: _Tracked) -> bool:
        """Set the length of the hit, or return False if the lookup may still find it."""
        is_late = time.monotonic() > tracked.due
        wait([tracked.answer], 0 if is_late else self._patience_s)
        if tracked.answer.done():
            hit = tracked.answer.result()
            tracked.stored = tracked.planned = hit.tokens
            tracked.shared = hit.shared_tokens if hit.shared_tokens > hit.tokens else 0
            for at, group in enumerate(self._groups.each):
                self._announce(tracked, at, group.needed(tracked.stored))
        elif is_late:
            tracked.answer.cancel()
            tracked.stored = 0
        else:
            self._patience_s = 0.0
        return tracked.stored is not None

    def _needed(self, local_tokens: int, external_tokens: int) -> list[range]:
        """Return the positions that each group loads."""
        end = local_tokens + external_tokens
        return [
            range(max(group.needed(end).start, local_tokens // size), end // size)
            for group in self._groups.each
            for size in [group.block_tokens]
        ]

    def _is_too_slow(self, local_tokens: int, end: int) -> bool:
        sizes = zip(self._duties.block_bytes, self._needed(local_tokens, end - local_tokens))  # noqa: B905
        nbytes = sum(size * len(blocks) for size, blocks in sizes)
        return self.gain.is_computing_faster(end - local_tokens, nbytes)

    def _save_up_to(
        self, tracked: _Tracked, tokens: int, tables: Callable[[], BlockTables]
    ) -> None:
        """Save the new whole blocks of attention. vLLM offers the states by itself."""
        # The tokens of a last block may be unknown yet.
        end = min(tokens, self._hashed_tokens(tracked.request))
        if end <= tracked.planned or not self._duties.saves:
            return
        for at, group in enumerate(self._groups.each):
            blocks = range(tracked.planned // group.block_tokens, end // group.block_tokens)
            if blocks and group.kind != STATE:
                self._save(tracked, at, blocks, tables()[at][blocks.start : blocks.stop])
        tracked.planned = end

    def _save_states(self, tracked: _Tracked, offers: Iterable[tuple[int, int, int]]) -> None:
        for group, block_id, tokens in offers:
            # vLLM offers a state that was just loaded too.
            if tokens % self._groups.hit_tokens == 0 and tokens != tracked.stored:
                self._save(tracked, group, self._groups.each[group].needed(tokens), [block_id])
                tracked.states.add(tokens)

    def _save(self, tracked: _Tracked, group: int, blocks: range, ids: Sequence[int]) -> None:
        size = self._groups.each[group].block_tokens
        listed = zip(self._names(tracked, group, blocks), ids, blocks, strict=True)
        if kept := [(name, at, n * size) for name, at, n in listed if at != _NULL_BLOCK]:
            names, block_ids, starts = map(list, zip(*kept, strict=True))
            ticket = self.held.hold(block_ids)
            self._saving[ticket] = tracked, group, blocks
            tracked.saves += 1
            request_id = tracked.request.request_id
            self._plan.saves.append(BlockRun(request_id, names, block_ids, group, ticket, starts))

    def _announce(self, tracked: _Tracked, group: int, blocks: range) -> None:
        is_current = tracked.suffix.endswith(self._epoch)
        if self._duties.announce and is_current:
            self._duties.announce(tracked.request, tracked.suffix, group, blocks)

    def _names(self, tracked: _Tracked, group: int, blocks: range) -> list[bytes]:
        return self._groups.names(tracked.request.block_hashes, tracked.suffix, group, blocks)

    def _hashed_tokens(self, request: Any) -> int:
        return len(request.block_hashes) * self._groups.hash_tokens


def _wants_all_computed(request: Any) -> bool:
    """Whether a request must bypass external caches, as one for prompt logprobs does."""
    # From vLLM 0.34 on, external caches have their own flag.
    if hasattr(request, "skip_reading_external_kv"):
        return bool(request.skip_reading_external_kv)
    return bool(request.skip_reading_prefix_cache)


def _certain_tokens(request: Any) -> int:
    """Count the tokens of the request's completed steps."""
    return int(request.num_computed_tokens - request.num_in_flight_tokens)
