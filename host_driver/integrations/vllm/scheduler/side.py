"""The connector's scheduler side: answers queries, and plans the loads and saves of each step."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from itertools import compress
from typing import Any

from host_driver.integrations.generations import Generation
from host_driver.integrations.sent_transfer import SaveTerms
from host_driver.integrations.vllm.keys.adapters import AdapterSuffixes
from host_driver.integrations.vllm.keys.epoch import Epoch, private_epoch
from host_driver.integrations.vllm.load_rule.rule import EngineShape
from host_driver.integrations.vllm.patches.clears import Clears
from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.protocol.groups import FULL, STATE, CacheGroups
from host_driver.integrations.vllm.protocol.plan import BlockRun, StepPlan, WeightsReport
from host_driver.integrations.vllm.scheduler import saves
from host_driver.integrations.vllm.scheduler.answers import Answers
from host_driver.integrations.vllm.scheduler.gain import Gain
from host_driver.integrations.vllm.scheduler.held_blocks import HeldBlocks, UncertainBlocks
from host_driver.integrations.vllm.scheduler.hits import Hits
from host_driver.integrations.vllm.scheduler.lacks import count_lacks
from host_driver.integrations.vllm.scheduler.lookup import StoredParts, StoredPrompts
from host_driver.integrations.vllm.scheduler.request_lookups import Lookups
from host_driver.integrations.vllm.scheduler.request_params import (
    SAVED_TOKENS,
    RequestParams,
    awaits_direct_transfer,
    params_of,
)
from host_driver.integrations.vllm.scheduler.saves import BlockTables, Choices
from host_driver.integrations.vllm.scheduler.sessions import SessionConversations
from host_driver.integrations.vllm.scheduler.sibling_loads import SiblingLoads
from host_driver.integrations.vllm.scheduler.tracked import Tracked
from kvlane.limits import LEAST_REPLACEMENT_GAP_S

Offer = tuple[int, int, int]
"""A state's group, its block id, and the tokens that it follows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Duties:
    """The optional work of a scheduler side."""

    saves: bool = True
    uncertain: UncertainBlocks | None = None
    """Given when blocks load layer by layer."""
    siblings: SiblingLoads | None = None
    """Given beside other connectors."""
    block_bytes: Sequence[int] = ()
    """One rank's bytes in a block of each group. Given if slow loads are to be declined."""
    shape: EngineShape = EngineShape()  # noqa: RUF009
    announce: Callable[[Any, bytes, int, range], None] | None = None
    """Takes a request, its suffix, a group and the positions of blocks that may be stored."""
    sessions: SessionConversations | None = None
    clears: Clears | None = None
    may_replace: bool = False
    """Whether a request may replace stored blocks."""
    answers: Answers | None = None
    """Without it, every answer is saved."""
    shares_loads: bool = False
    """Whether vLLM's prefix cache gives one request's loaded blocks to the others."""
    handover_s: float = 0.0
    """The wait for a prefill engine's saves while none of their blocks arrives."""
    is_cacheable: Callable[[Any], bool] | None = None
    """Whether a request's block hashes cover all that its blocks depend on."""
    customer_of: Callable[[Any], bytes] | None = None
    """Returns the suffix of a request's customer. Given with ``tenant_by_salt``."""
    expected_tokens: Callable[[Any], int] | None = None
    """Estimates a new request's hit in vLLM's own cache."""


class SchedulerSide:
    """Answers vLLM's scheduler and makes the plan of each step."""

    def __init__(
        self,
        parts: Sequence[StoredParts],
        groups: CacheGroups,
        held: HeldBlocks,
        deadline_s: float,
        duties: Duties = Duties(),
    ) -> None:
        """``parts`` has an entry for each group. ``deadline_s`` limits the agent's silence."""
        self._parts, self._groups, self.held = parts, groups, held
        self._duties, self._uncertain = duties, duties.uncertain
        self._siblings = duties.siblings
        self.figures, self.epoch = Figures(), Epoch(held.workers)
        new_thread = partial(ThreadPoolExecutor, 1, thread_name_prefix="kvlane-match")
        self.lookups = Lookups(StoredPrompts(parts, groups), new_thread, deadline_s)
        self._hits = Hits(self.lookups, duties.handover_s, self._announce_hit)
        self._tracked: dict[str, Tracked] = {}
        own_tokens = duties.expected_tokens if duties.shares_loads else None
        self.gain = Gain(self._tracked, self.figures, duties.shape, duties.block_bytes, own_tokens)
        self._replaces_from_s = 0.0
        self._plan = StepPlan()
        self._saving: dict[int, tuple[Tracked, int, range]] = {}
        """The request, group and positions of each unfinished save, by ticket."""
        self.adapters = AdapterSuffixes()

    @property
    def is_transferring(self) -> bool:
        """Whether a load or a save uses blocks of vLLM's cache."""
        return bool(self.held or self._hits.loading)

    def add(self, request: Any) -> None:
        """Track a new request and start its lookup."""
        if request.request_id in self._tracked:
            return
        self._follow_clears()
        params, adapter = self._params_of(request), self.adapters.of(request.lora_request)
        tracked = Tracked(request, self._groups, params, adapter, self.epoch.suffix)
        if self._duties.customer_of:
            tracked.customer = self._duties.customer_of(request)
        self._tracked[request.request_id] = tracked
        self.gain.note_request()
        if self._duties.answers:
            self._duties.answers.begin(request, params.save_answers)
        if self.epoch.is_known:
            expected_tokens = self._duties.expected_tokens
            self._hits.begin(tracked, expected_tokens(request) if expected_tokens else 0)
        else:
            tracked.epoch, tracked.awaits_epoch = private_epoch(), True

    def loadable_tokens(self, request: Any, local_tokens: int) -> int | None:
        """Count the loadable tokens after the local ones. None makes vLLM ask again later."""
        self.add(request)
        tracked = self._tracked[request.request_id]
        tracked.local = local_tokens
        self._review_sibling_loads()
        is_unconfirmed = self._siblings and self._siblings.are_found_by(tracked)
        if not self._has_epoch(tracked) or is_unconfirmed:
            return None
        if self._siblings and awaits_direct_transfer(request):
            # A shorter hit would displace that transfer. The prefill engine saves the prompt.
            tracked.planned = min(tracked.params.handed_tokens, tracked.named_tokens)
            return 0
        if not self._hits.find(tracked):
            return None
        end = tracked.stored
        local_blocks = local_tokens // self._groups.hit_tokens
        if self._uncertain and self._uncertain.are_found_by(request, local_blocks):
            return None
        if tracked.shared > local_tokens:
            # Prompts part here. vLLM then keeps this state too, as it does for its own cache.
            request.shared_prefix_boundary = max(request.shared_prefix_boundary, tracked.shared)
        if end <= local_tokens:
            return 0
        if self._duties.shares_loads and self._hits.is_loaded_by_another(tracked):
            return None
        chosen = self.gain.chosen_end(tracked)
        return None if chosen is None else chosen - local_tokens

    def allocated(self, request: Any, tables: BlockTables, external_tokens: int) -> None:
        """Plan a load into the blocks that vLLM has allocated."""
        if not external_tokens:
            if self._siblings:
                self._siblings.admit(self._tracked[request.request_id], tables)
            return
        tracked = self._tracked[request.request_id]
        tracked.stored = tracked.local + external_tokens  # only its beginning may be loaded
        self._plan.lacks += count_lacks(tracked, external_tokens, self.figures)
        runs = [
            _load_of(tracked, group, blocks, tables[group])
            for group, blocks in enumerate(self._groups.loaded(tracked.local, tracked.stored))
        ]
        tracked.loading = [block_id for run in runs for block_id in run.block_ids]
        # A load without blocks must still report its end.
        self._plan.loads += [run for run in runs if run.block_ids] or runs[:1]
        self.gain.begin_load(tracked, external_tokens)
        if self._uncertain:
            self._uncertain.add(request, tracked.local // self._groups.hit_tokens, tables[0])
        else:
            self._hits.loading[request.request_id] = tracked

    def plan_step(self, output: Any) -> StepPlan:
        """Return the workers' plan for the step that vLLM has just scheduled."""
        self._review_sibling_loads()
        for request_id in output.preempted_req_ids or ():
            if tracked := self._tracked.get(request_id):
                tracked.has_run = False
                # A reset preempts between steps, so the request may be loading again.
                if all(run.request_id != request_id for run in self._plan.loads):
                    tracked.loading = []
        if self._duties.answers:
            running = output.num_scheduled_tokens
            self._duties.answers.watch_preemptions(running, lambda at: self._tracked[at].request)
        block_state = output.kv_connector_block_state
        self.gain.begin_step(output.num_scheduled_tokens)
        for request_id, tokens in output.num_scheduled_tokens.items():
            tables = partial(block_state.get_block_ids, request_id)
            self._plan_run(self._tracked[request_id], tokens, tables)
        for request_id, offers in block_state.boundary_state_offloads.items():
            self.save_states(request_id, offers, partial(block_state.get_block_ids, request_id))
        if self._uncertain:
            self._uncertain.begin_step()
        plan, self._plan = self._plan, StepPlan()
        plan.saved_tokens = self.gain.take_saved_tokens(
            self._hits.loading.values(), self.held.workers
        )
        self.lookups.next_step()
        self._follow_clears()
        return plan

    def _plan_run(self, tracked: Tracked, tokens: int, tables: Callable[[], BlockTables]) -> None:
        """Plan the saves of a request that computes ``tokens`` in this step."""
        request, clears = tracked.request, self._duties.clears
        if not tracked.has_run and clears and clears.is_doubtful(request):
            tracked.params = replace(tracked.params, max_offload_tokens=0)
        self._ask_for_weights()
        self._plan.lacks += count_lacks(tracked, 0, self.figures)
        # Only a preemption brings another query, and by then the request has saved blocks.
        tracked.has_run, tracked.lookup, tracked.is_settled = True, None, False
        start, certain = request.num_computed_tokens, _certain_tokens(request)
        if self._siblings and tracked in self._siblings:
            self._siblings.extend(tracked, tables()[0])
        # A failed load by layer makes this step's results wrong, so the next step saves them.
        self._save_up_to(tracked, certain if self._uncertain else start + tokens, tables)

    def worker_reported(
        self, missing: Collection[int], ended: Collection[str], failed: Collection[str] = ()
    ) -> None:
        """Record the blocks that failed to load, the requests whose loads have ended, and those
        among them that vLLM computes from their start."""
        self._review_sibling_loads(missing)
        if not missing and not ended:
            return
        if self._uncertain:
            self._uncertain.settle(missing)
        self.gain.end_loads(ended)
        for request_id in ended:
            self._hits.loading.pop(request_id, None)
        for request_id, tracked in self._tracked.items():
            if not tracked.loading:
                continue
            loading = enumerate(tracked.loading if missing else ())
            gaps = [i for i, block_id in loading if block_id in missing]
            if gaps or request_id in failed:
                # Never promise a lost block again. Ranks may report their gaps separately.
                arrived = tracked.local + gaps[0] * self._groups.hit_tokens if gaps else 0
                promised, tracked.is_settled = tracked.stored, True
                tracked.stored = tracked.planned = min(promised, arrived)
                tracked.shared = 0
                tracked.windows.clear()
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

    def finished(self, request: Any, tables: BlockTables) -> dict[str, int] | None:
        """Save a request's last blocks, and forget it. Return what a decode engine must know."""
        if self._hits.loading.pop(request.request_id, None):
            self._plan.aborted.append(request.request_id)
            self.gain.end_loads([request.request_id])
        self._review_sibling_loads()
        tracked = self._tracked.pop(request.request_id, None)
        computed = _certain_tokens(request)
        if tracked and tracked.has_run:
            self._save_up_to(tracked, computed, lambda: tables)
        elif tracked:
            request.num_computed_tokens = 0  # else vLLM 0.36 caches a state that was not loaded
        if self._duties.answers:
            self._duties.answers.end(request)
        if tracked is None or not tracked.has_run:
            return None
        self._save_chosen(tracked, saves.last_windows(tracked, computed, tables), lambda: tables)
        tracked.has_ended = True
        self._end_turn(tracked)
        return {SAVED_TOKENS: self._handed_tokens(tracked)} if tracked.params.is_prefill else None

    def _handed_tokens(self, tracked: Tracked) -> int:
        """Return the longest hit that the prompt has when the request's saves have ended."""
        if not self._parts[0].is_up:
            return 0
        most = min(tracked.planned, tracked.request.num_prompt_tokens - 1)
        if any(group.kind == STATE for group in self._groups.each):
            ends = 0, tracked.stored, *tracked.states
            return max(end for end in ends if end <= most and not end % self._groups.hit_tokens)
        return int(most - most % self._groups.hit_tokens)

    def _end_turn(self, tracked: Tracked) -> None:
        """Commit an ended request once its blocks are stored. A template may cut its answer."""
        request, sessions = tracked.request, self._duties.sessions
        if sessions and tracked.has_ended and not tracked.saves:
            ends = *tracked.states, tracked.stored, *saves.prompt_ends(tracked)
            sessions.end_turn(request, tracked.frozen_names(), tracked.planned, ends)

    def reset(self, *, hides: bool) -> None:
        """Follow a reset that has emptied vLLM's cache: the weights decide which blocks count.

        ``hides`` hides the stored blocks even if the weights have not changed.
        """
        self.epoch.reset(hides=hides)
        for request_id, old in self._tracked.items():
            self._tracked[request_id] = Tracked(
                old.request, old.groups, old.params, old.adapter, private_epoch(), awaits_epoch=True
            )
            self._tracked[request_id].customer = old.customer

    def forget_all(self) -> None:
        """Hide all stored blocks, because the weights may have changed."""
        self.epoch.make_private()
        self._isolate_requests()

    def weights_reported(self, reports: Iterable[WeightsReport]) -> bool:
        """Record the workers' checksums, and return whether the keys have changed."""
        before = self.epoch.suffix
        self.epoch.hear(reports)
        if self.epoch.suffix != before:
            self._isolate_requests()
        return self.epoch.suffix != before

    def generations_reported(self, generations: Iterable[Generation]) -> None:
        """Record the clears of which workers have heard."""
        if self._duties.clears:
            self._duties.clears.hear(generations)

    def _follow_clears(self) -> None:
        """After a clear, a request that has blocks saves no more. Call this between steps."""
        if not ((clears := self._duties.clears) and clears.is_due):
            return
        outdated = []
        for tracked in self._tracked.values():
            if tracked.has_run or tracked.request.num_computed_tokens:
                tracked.params = replace(tracked.params, max_offload_tokens=0)
                outdated.append(tracked.request)
            else:
                tracked.lookup = None
        clears.follow(outdated)

    def _isolate_requests(self) -> None:
        """Give names that no lookup will use to the requests, which may mix two sets of weights."""
        for tracked in self._tracked.values():
            tracked.epoch, tracked.lookup = private_epoch(), None

    def close(self) -> None:
        """End the connection."""
        self.lookups.close()
        if self._duties.sessions:
            self._duties.sessions.close()
        self._parts[0].close()

    def _params_of(self, request: Any) -> RequestParams:
        params, is_cacheable = params_of(request), self._duties.is_cacheable
        if not self.epoch.has_folder_names or (is_cacheable and not is_cacheable(request)):
            return replace(params, max_load_tokens=0, max_offload_tokens=0)
        now_s = self.gain.clock_s()
        if params.replaces and not (self._duties.may_replace and now_s >= self._replaces_from_s):
            params = replace(params, replaces=False)
        if params.replaces:
            self._replaces_from_s = now_s + LEAST_REPLACEMENT_GAP_S
            # vLLM's own blocks may be wrong too. Its later releases read the second field.
            request.skip_reading_prefix_cache, request.prefix_cache_hit_limit = True, 0
        if params.replaces or _wants_all_computed(request):
            return replace(params, max_load_tokens=0)
        return params

    def _has_epoch(self, tracked: Tracked) -> bool:
        """Give a request the engine's epoch, or return False while that is unknown."""
        self._ask_for_weights()
        if tracked.awaits_epoch and self.epoch.is_known:
            tracked.epoch, tracked.awaits_epoch = self.epoch.suffix, False
        return self.epoch.is_known

    def _ask_for_weights(self) -> None:
        """Call this for a query or a computed request: only then are the weights final."""
        self._plan.reset = self.epoch.take_question() or self._plan.reset

    def _review_sibling_loads(self, missing: Collection[int] = ()) -> None:
        if self._siblings:
            self._siblings.review(missing)

    def _may_save(self, tracked: Tracked) -> bool:
        """False also while the weights may have changed, or a sibling's load may fail."""
        if self._siblings and tracked in self._siblings:
            return False
        return self._duties.saves and self.epoch.is_known and self._has_its_adapter(tracked)

    def _has_its_adapter(self, tracked: Tracked) -> bool:
        """Whether the workers still have a request's adapter. If not, it saves nothing more."""
        if self.adapters.is_unchanged(tracked.request.lora_request, tracked.adapter):
            return True
        tracked.params = replace(tracked.params, max_offload_tokens=0)
        return False

    def _most_saved_tokens(self, tracked: Tracked) -> int:
        most, answers = tracked.params.max_offload_tokens, self._duties.answers
        return min(most, answers.most_tokens(tracked.request)) if answers else most

    def _save_up_to(self, tracked: Tracked, tokens: int, tables: Callable[[], BlockTables]) -> None:
        """Save the new whole blocks of attention. vLLM offers the states by itself."""
        # The tokens of a last block may be unknown yet.
        end = min(tokens, tracked.named_tokens, self._most_saved_tokens(tracked))
        if tracked.unchecked is not None:
            self._save_chosen(tracked, saves.evicted_blocks(tracked, end), tables)
        if end > tracked.planned and self._save_chosen(
            tracked, saves.new_blocks(tracked, end), tables
        ):
            tracked.planned = end

    def _save_chosen(
        self, tracked: Tracked, choices: Choices, tables: Callable[[], BlockTables]
    ) -> bool:
        """Save blocks, or return False without choosing any if the request must not save now."""
        if not self._may_save(tracked):
            return False
        found: BlockTables = ()
        for group, blocks in choices:
            if blocks:
                found = found or tables()
                self._save(tracked, group, blocks, found[group][blocks.start : blocks.stop])
        return True

    def save_states(
        self, request_id: str, offers: Iterable[Offer], tables: Callable[[], BlockTables]
    ) -> None:
        """Save the states that vLLM offers. One within a block needs that block's attention too."""
        tracked = self._tracked.get(request_id)
        if not (tracked and self._may_save(tracked)):
            return
        groups = self._groups
        for group, block_id, tokens in offers:
            # vLLM offers a state that was just loaded too.
            is_new = tokens != tracked.stored and tokens <= self._most_saved_tokens(tracked)
            if not is_new or tokens % groups.step_tokens:
                continue
            if tokens % groups.hit_tokens:
                at = tokens // groups.hit_tokens
                self._save(tracked, group, range(at, at + 1), [block_id], tokens)
                for full in groups.of_kind(FULL) if tokens not in tracked.states else ():
                    self._save(tracked, full, range(at, at + 1), [tables()[full][at]], tokens)
            else:
                self._save(tracked, group, groups.each[group].needed(tokens), [block_id])
            tracked.states.add(tokens)

    def _save(
        self, tracked: Tracked, group: int, blocks: range, ids: Sequence[int], end: int = 0
    ) -> None:
        """Save blocks. An ``end`` within a block names that one, of which no router is told."""
        size = self._groups.each[group].block_tokens
        if block_ids := _with_data(ids, ids):
            names = _with_data(tracked.names_up_to(group, blocks, end), ids)
            starts = _with_data(range(blocks.start * size, blocks.stop * size, size), ids)
            ticket = self.held.hold(block_ids)
            self._saving[ticket] = tracked, group, range(0) if end else blocks
            tracked.saves += 1
            request_id = tracked.request.request_id
            clears = self._duties.clears
            terms = SaveTerms(clears.generation if clears else None, tracked.params.replaces)
            run = BlockRun(request_id, names, block_ids, group, ticket, starts, terms=terms)
            self._plan.saves.append(run)

    def _announce(self, tracked: Tracked, group: int, blocks: range) -> None:
        is_current = tracked.epoch == self.epoch.suffix
        if self._duties.announce and is_current:
            self._duties.announce(tracked.request, tracked.suffix, group, blocks)

    def _announce_hit(self, tracked: Tracked) -> None:
        for at, group in self._groups.of_kind(FULL).items():
            self._announce(tracked, at, group.needed(max(tracked.stored, tracked.shared)))


def _load_of(tracked: Tracked, group: int, blocks: range, table: Sequence[int]) -> BlockRun:
    """Plan the load of one group. A draft model's window has memory only for its last blocks."""
    ids = table[blocks.start : blocks.stop]
    names = _with_data(tracked.names_up_to(group, blocks, tracked.stored), ids)
    return BlockRun(tracked.request.request_id, names, _with_data(ids, ids), group)


def _with_data[T](values: Sequence[T], block_ids: Sequence[int]) -> list[T]:
    """Return the values of those blocks that are not ``NULL_BLOCK``, whose id is 0."""
    assert len(values) == len(block_ids)
    return list(compress(values, block_ids))


def _wants_all_computed(request: Any) -> bool:
    """Whether a request must bypass external caches, as one for prompt logprobs does."""
    # From vLLM 0.34 on, external caches have their own flag.
    if hasattr(request, "skip_reading_external_kv"):
        return bool(request.skip_reading_external_kv)
    return bool(request.skip_reading_prefix_cache)


def _certain_tokens(request: Any) -> int:
    """Count the tokens of the request's completed steps."""
    return int(request.num_computed_tokens - request.num_in_flight_tokens)
