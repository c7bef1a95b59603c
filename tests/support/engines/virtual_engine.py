"""vLLM's chunked prefill, its decoding and one link in virtual time, around the real load rule."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass
from statistics import mean
from typing import NamedTuple

from host_driver.integrations.vllm.load_rule.forecast import Prompt, Queues
from host_driver.integrations.vllm.load_rule.rule import MOST_PROMPTS, EngineShape, LoadRule

BLOCK_TOKENS = 16
LATENCY_S, EMPTY_STEP_S = 0.001, 0.002
SAVES_SHARE = 0.2
"""The share of a shared link that saves take while there are loads."""


class Pace(NamedTuple):
    """A step takes the time of its arithmetic or of its reading, whichever is longer."""

    token_s: float
    pair_s: float
    weights_s: float
    token_bytes: int
    memory_bytes_per_s: float

    def seconds(self, spans):
        arithmetic = sum((b - a) * (self.token_s + self.pair_s * (a + b) / 2) for a, b in spans)
        read_bytes = self.token_bytes * sum(end for _, end in spans)
        return max(arithmetic, self.weights_s + read_bytes / self.memory_bytes_per_s)


LLAMA_8B = Pace(28.2e-6, 1.06e-9, 0.006, 131_072, 2.68e12)
"""On one H100 that reaches half of its data sheet's arithmetic."""
LLAMA_70B = Pace(69.2e-6, 1.325e-9, 0.013, 327_680, 10.7e12)
"""On four of them."""
SMALL_ON_A_CPU = Pace(4e-3, 4e-7, 0.05, 12_288, 2e10)


@dataclass(eq=False)
class Request:
    arrived_s: float
    hit: int
    tokens: int
    answer_tokens: int = 1
    name: str = ""
    computed: int = 0
    loaded: int = 0
    left_bytes: float = 0
    first_s: float = math.inf
    """The time to its first token."""


class VirtualEngine:
    """``policy`` is "rule", "load" for every hit, or "none" for no cache."""

    def __init__(self, pace, gb_per_s, policy="rule", *, shares_link=False, polls=False, **shape):
        self.pace, self.gb_per_s, self._policy = pace, gb_per_s, policy
        self._shape = EngineShape(**{"overlap": 2, "part_tokens": BLOCK_TOKENS} | shape)
        self.rule = LoadRule(self._shape)
        self.now_s = 0.0
        self.delay_s = 0.0
        """Prolongs the next step, as a kernel's compilation does."""
        self._shares_link, self._save_bytes = shares_link, 0.0
        self._waiting, self._running, self._loading, self._loaded = [], [], [], []
        self._flying = deque()
        self._late_counts = deque([None] * self._shape.overlap * polls)
        """With polling, the end of a load overtakes its counts."""
        self._count = 0

    def warm_up(self):
        """Compute and load two short prompts each."""
        for prefix in (-2048, 2048) * 2:
            self.burst([prefix])
        return self

    def burst(self, prefixes, new=64):
        """Return the mean time to the first token. A negative prefix is not stored."""
        requests = [Request(0, max(each, 0), abs(each) + new) for each in prefixes]
        return mean(each.first_s for each in self.serve(requests))

    def serve(self, requests):
        """Run requests, whose times of arrival count from now, to their ends."""
        for request in requests:
            self._count += 1
            request.name, request.arrived_s = str(self._count), request.arrived_s + self.now_s
        coming = deque(requests)
        while coming or self._has_requests or self._flying:
            if not (self._has_requests or self._flying):
                self.now_s = max(self.now_s, coming[0].arrived_s)
            while coming and coming[0].arrived_s <= self.now_s:
                is_alone = not (self._has_requests or self._flying)
                self.rule.note_request(self.now_s, is_alone=is_alone)
                self._waiting.append(coming.popleft())
            if self._has_requests:
                self._schedule()
            if len(self._flying) == self._shape.overlap or not self._has_requests:
                self._execute(*self._flying.popleft())
        return requests

    @property
    def _has_requests(self):
        return bool(self._waiting or self._running or self._loading or self._loaded)

    def _schedule(self):
        room, spans, loads = self._shape.step_tokens, {}, []

        def run(request):
            nonlocal room
            tokens = min(max(request.tokens - request.computed, 1), room)
            spans[request] = request.computed, request.computed + tokens
            room -= tokens

        for request in self._running:
            if room:
                run(request)
        while room and self._loaded:
            self._running.append(self._loaded.pop(0))
            run(self._running[-1])
        for request in list(self._waiting):
            if not room:
                break
            if (end := self._choose(request)) is None:
                continue
            self._waiting.remove(request)
            if end:
                request.computed = request.loaded = end
                self.rule.begin_load(self.now_s, self._prompt(request, end))
                loads.append(request)
            else:
                self._running.append(request)
                run(request)
        for request, (_, end) in spans.items():
            request.computed = end
            if end == request.tokens + request.answer_tokens - 1:
                self._running.remove(request)
        self._loading += loads
        self.rule.begin_step(self.now_s, spans.values())
        self._flying.append((spans, loads))

    def _prompt(self, request, hit):
        return Prompt(request.name, 0, hit, request.tokens, hit * self.pace.token_bytes)

    def _choose(self, request):
        if self._policy != "rule" or not request.hit:
            return request.hit if self._policy == "load" else 0

        def queues():
            waiting = [request, *(each for each in self._waiting if each is not request)]
            return Queues(
                [
                    Prompt(each.name, each.computed, each.computed, each.tokens)
                    for each in self._running
                    if each.tokens - each.computed > 1
                ],
                [self._prompt(each, each.hit) for each in waiting[:MOST_PROMPTS]],
                len(waiting[MOST_PROMPTS:]),
            )

        return self.rule.choose(self.now_s, self._prompt(request, request.hit), queues)

    def _execute(self, spans, loads):
        rate = self.gb_per_s * 1e9
        for request in loads:
            request.left_bytes = request.loaded * self.pace.token_bytes + LATENCY_S * rate
        seconds = self.pace.seconds(spans.values()) if spans else EMPTY_STEP_S
        if spans:
            seconds, self.delay_s = seconds + self.delay_s, 0.0
        self.now_s += seconds
        self._carry(seconds, rate)
        for request, (start, end) in spans.items():
            if self._shares_link and self._policy != "none":
                self._save_bytes += max(end - max(start, request.hit), 0) * self.pace.token_bytes
            if end == request.tokens:
                request.first_s = self.now_s - request.arrived_s
        self.rule.end_step(self.now_s)

    def _carry(self, seconds, rate):
        """Move the shortest loads first, and report them."""
        begun = sorted((each for each in self._loading if each.left_bytes), key=_left_bytes)
        all_bytes = seconds * rate
        room = offered = all_bytes - min(self._save_bytes, SAVES_SHARE * all_bytes)
        moved = 0.0
        for request in begun:
            size, before = request.loaded * self.pace.token_bytes, request.left_bytes
            request.left_bytes = max(before - room, 0.0)
            room = max(room - before, 0.0)
            moved += min(before, size) - min(request.left_bytes, size)
        self._save_bytes = max(self._save_bytes - (all_bytes - offered + room), 0.0)
        self._late_counts.append(begun and (moved, seconds * (offered - room) / offered))
        if counts := self._late_counts.popleft():
            self.rule.count_progress(self.now_s, *counts)
        for request in begun:
            if not request.left_bytes:
                self._loading.remove(request)
                self._loaded.append(request)
                self.rule.end_load(request.name)


def _left_bytes(request):
    return request.left_bytes


def poisson(rng, count, per_s, lengths, hit_share=0.7, answer_tokens=8):
    """Return requests that arrive at random, some with all but their last tokens stored."""
    requests, now_s = [], 0.0
    for _ in range(count):
        now_s += rng.expovariate(1) / per_s
        prefix, new = rng.choice(lengths), rng.choice([16, 64, 300, 1000])
        hit = prefix if rng.random() < hit_share else 0
        requests.append(Request(now_s, hit, prefix + new, answer_tokens))
    return requests
