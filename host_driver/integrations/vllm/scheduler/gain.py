"""Shows vLLM's requests and steps to the load rule, and counts the time that loading has saved."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from host_driver.integrations.vllm.load_rule.forecast import Prompt, Queues
from host_driver.integrations.vllm.load_rule.rule import MOST_PROMPTS, EngineShape, LoadRule
from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.scheduler.request_params import params_of
from host_driver.integrations.vllm.scheduler.tracked import Choice, Tracked

_KEPT_SHARE = 0.75
"""The weight that earlier measurements keep with each new one."""
_CHOICE_LASTS_S = 0.25
"""vLLM repeats its query in every step until the request's blocks fit."""


@dataclass(slots=True)
class _Rate:
    amount: float = 0.0
    seconds: float = 0.0

    def add(self, amount: float, seconds: float) -> None:
        self.amount = self.amount * _KEPT_SHARE + amount
        self.seconds = self.seconds * _KEPT_SHARE + seconds

    @property
    def per_s(self) -> float:
        """The rate, or 0 while it is unknown."""
        return self.amount / self.seconds if self.seconds else 0.0


class Gain:
    """Chooses between loading and computing for one scheduler."""

    def __init__(
        self,
        requests: Mapping[str, Tracked],
        figures: Figures,
        shape: EngineShape,
        block_bytes: Sequence[int],
        own_tokens: Callable[[Any], int] | None,
    ) -> None:
        """``requests`` are in the order of their arrival. Without ``block_bytes``, every hit is
        loaded. ``own_tokens`` estimates a hit in vLLM's own cache, if it has one."""
        self._requests, self._figures = requests, figures
        self._block_bytes, self._own_tokens = block_bytes, own_tokens
        self._rule = LoadRule(shape)
        self.clock_s: Callable[[], float] = time.monotonic
        self._loading, self._computing = _Rate(), _Rate()
        self._load_s = 0.0
        self.loaded_tokens = self._taken_tokens = 0

    def note_request(self) -> None:
        """Note that a request has come."""
        self._rule.note_request(self.clock_s(), is_alone=len(self._requests) == 1)

    def chosen_end(self, tracked: Tracked) -> int | None:
        """Return the length up to which a request loads its hit, or None if it should wait."""
        # A decode engine is there to compute no prompts.
        if not self._block_bytes or params_of(tracked.request).handed_tokens:
            return tracked.stored
        now_s, choice = self.clock_s(), tracked.choice
        hit = range(tracked.local, tracked.stored)
        if choice is None or choice.hit != hit or now_s > choice.made_s + _CHOICE_LASTS_S:
            prompt = self._prompt(tracked, tracked.local, tracked.stored)
            end = self._rule.choose(now_s, prompt, partial(self._queues, prompt))
            if end is None:
                return None
            tracked.choice = choice = Choice(hit, end, now_s)
        return choice.end

    def begin_load(self, tracked: Tracked, tokens: int) -> None:
        """Note that a request loads so many tokens."""
        self.loaded_tokens += tokens
        prompt = self._prompt(tracked, tracked.local, tracked.local + tokens)
        self._rule.begin_load(self.clock_s(), prompt)

    def count_loads(self, nbytes: float, seconds: float) -> None:
        """Count one rank's loading since the last report, failed loads included."""
        self._loading.add(nbytes, seconds)
        self._load_s += seconds
        self._rule.count_progress(self.clock_s(), nbytes, seconds)

    def end_loads(self, request_ids: Iterable[str]) -> None:
        """Note that loads have ended, or that their requests have left."""
        for request_id in request_ids:
            self._rule.end_load(request_id)

    def begin_step(self, scheduled: Mapping[str, int]) -> None:
        """Note a step with so many tokens of each request, before vLLM counts them as computed."""
        spans = []
        for request_id, tokens in scheduled.items():
            tracked = self._requests[request_id]
            start = tracked.request.num_computed_tokens
            spans.append((start, start + tokens))
            if choice := tracked.choice:
                tracked.choice = None
                # Another connector, or an earlier request, may have brought the tokens meanwhile.
                if (declined := choice.hit.stop - max(choice.end, start)) > 0:
                    self._figures.add(declined_hits=1, declined_tokens=declined)
        self._rule.begin_step(self.clock_s(), spans)

    def end_step(self) -> None:
        """Note that vLLM has the output of its oldest step."""
        if prefill := self._rule.end_step(self.clock_s()):
            self._computing.add(*prefill)

    def take_saved_tokens(self, loading: Iterable[Tracked], workers: int) -> int:
        """Return a worker's part of the tokens whose loads have ended since the last call.

        A load by layer counts at its start. If it fails, later loads make up for it.
        """
        pending = sum(max(each.stored - each.local, 0) for each in loading)
        part = max(self.loaded_tokens - pending - self._taken_tokens, 0) // workers
        self._taken_tokens += part * workers
        return part

    def gauges(self) -> dict[str, float]:
        """Return the known values of ``GAUGES``."""
        known = {"load_bytes_per_second": self._loading.per_s} if self._loading.seconds else {}
        if rate := self._computing.per_s:
            known["prefill_tokens_per_second"] = rate
        # A replica that loads all its prompts may never time a prefill.
        if rate := rate or self._rule.steps.ceiling_tokens_per_s:
            known["saved_seconds"] = self.loaded_tokens / rate - self._load_s
        return known

    def _prompt(self, tracked: Tracked, start: int, hit: int, leader: str = "") -> Prompt:
        sizes = zip(self._block_bytes, tracked.groups.loaded(start, hit), strict=False)
        nbytes = sum(size * len(blocks) for size, blocks in sizes) if hit > start else 0
        request = tracked.request
        return Prompt(
            request.request_id, start, max(hit, start), request.num_tokens, nbytes, leader
        )

    def _queues(self, first: Prompt) -> Queues:
        """Collect the prompts that want the device or the link."""
        queues = Queues(waiting=[first])
        ahead, waiting = [self._requests[first.name]], list[Tracked]()
        for seen, (name, tracked) in enumerate(self._requests.items()):
            if len(waiting) + 1 == MOST_PROMPTS:
                queues.more = len(self._requests) - seen
                break
            start, end = tracked.request.num_computed_tokens, tracked.request.num_tokens
            is_loading = self._rule.is_loading(name)
            if name == first.name or (end - start <= 1 and not is_loading):
                continue
            if not start and tracked.request.status.name != "RUNNING":
                waiting.append(tracked)
                continue
            ahead.append(tracked)
            if not is_loading:
                queues.running.append(Prompt(name, start, start, end))
        del ahead[1:-MOST_PROMPTS]
        for tracked in waiting:
            start, leader = self._start_behind(ahead, tracked)
            queues.waiting.append(self._prompt(tracked, start, _found_tokens(tracked), leader))
            ahead.append(tracked)
        return queues

    def _start_behind(self, ahead: Sequence[Tracked], tracked: Tracked) -> tuple[int, str]:
        """Return the tokens that vLLM will have for a request, and the request that brings them."""
        if self._own_tokens is None:
            return 0, ""
        groups, hashes = tracked.groups, tracked.request.block_hashes
        count, leader = self._own_tokens(tracked.request) // groups.hash_tokens, ""
        for other in ahead:
            # Equal hashes mean equal prefixes.
            others = other.request.block_hashes
            most = min(len(hashes), len(others))
            if count < most and hashes[count] == others[count]:
                count = _first_difference(hashes, others, most)
                leader = other.request.request_id
        tokens = min(count * groups.hash_tokens, tracked.request.num_tokens - 1)
        return tokens - tokens % groups.hit_tokens, leader


def _first_difference(hashes: Sequence[bytes], others: Sequence[bytes], most: int) -> int:
    return bisect_left(range(most), True, key=lambda at: hashes[at] != others[at])


def _found_tokens(tracked: Tracked) -> int:
    """Return a waiting request's hit. Until the agent has answered, it counts as whole.

    A long miss that then is none would have had the hits before it computed.
    """
    if tracked.is_settled or (lookup := tracked.lookup) is None:
        return tracked.stored
    pending = lookup.pending
    if pending and not pending.done() and lookup.hit is None:
        return min(tracked.named_tokens, tracked.request.num_tokens - 1)
    hit = pending.result() if pending and pending.done() else lookup.hit
    return hit.tokens if hit else 0
