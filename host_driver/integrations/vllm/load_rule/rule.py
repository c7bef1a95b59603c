"""Decides how much of a hit to load, from the measured speeds and the queues of link and device.

It has no clock, and does no input or output. docs/internals/load-rule.md has the reasons.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import NamedTuple

from host_driver.integrations.vllm.load_rule.forecast import Forecast, Load, Outlook, Prompt, Queues
from host_driver.integrations.vllm.load_rule.link_rate import LEAST_BUSY_S, LinkRate
from host_driver.integrations.vllm.load_rule.step_times import LEAST_PREFILL_TOKENS, Cost, StepTimes

MOST_PROMPTS = 24
"""A forecast has so many waiting prompts, and so many loads. It only counts further prompts."""
_MOST_DECODED_TOKENS = 16
"""A request with more tokens in a step computes its prompt, and no draft."""
_CLEAR_GAIN = 10
"""A load that is so many times faster than computing needs no forecast."""
_EAGERNESSES = (0.0, 0.5, math.inf)
"""The ways in which forecasts decide on the later hits. The best outcome counts."""
_PARTS = (0.25, 0.5, 0.75)
_MOST_PROMPTS_FOR_PARTS = 4
"""More waiting prompts keep both link and device busy with whole hits."""
_PART_MARGIN = 0.1
"""A part must win by this share of the time to compute the hit, since forecasts err."""
_COLD_BACKLOG_S = 1.0
"""Until a prefill is timed, hits wait undecided while the link has so much to do."""
_PROBE_SHARE, _COLD_PROBE_SHARE = 0.01, 0.25
"""The share of the time that measuring the unused way may cost, later and at first."""
_LEAST_PROBE_GAP_S, _MOST_PROBE_GAP_S = 2.0, 60.0
_PROBE_TOKENS = 2 * LEAST_PREFILL_TOKENS
_ARRIVALS_MEMORY_S = 30.0
_QUIET_S = 2.0
"""The rate of arrivals starts from so much work without any."""


class EngineShape(NamedTuple):
    """The settings of an engine that decide how its steps and loads meet."""

    step_tokens: int = 8192
    overlap: int = 1
    """The steps in flight at once."""
    part_tokens: int = 0
    """A hit may be cut at each multiple of so many tokens; 0 if windows or states forbid that."""
    loads_in_step: bool = False
    """Whether a step waits for its loads."""


class _Step(NamedTuple):
    scheduled_s: float
    tokens: int
    pairs: float
    is_prefill: bool
    is_timed: bool


@dataclass(slots=True)
class _Load:
    prompt: Prompt
    left_bytes: float
    step: int


@dataclass(slots=True)
class _Arrivals:
    """The steps during which requests came, for each second of steps.

    Requests that meet an idle engine do not count, so neither does a client that waits for each
    answer.
    """

    count: float = 0.0
    busy_s: float = 0.0
    at_s: float = -math.inf

    def add(self, now_s: float, count: int, busy_s: float) -> None:
        kept = self._kept(now_s)
        self.count, self.busy_s = self.count * kept + count, self.busy_s * kept + busy_s
        self.at_s = now_s

    def per_s(self, now_s: float) -> float:
        kept = self._kept(now_s)
        return self.count * kept / (self.busy_s * kept + _QUIET_S)

    def _kept(self, now_s: float) -> float:
        return math.exp(min(self.at_s - now_s, 0.0) / _ARRIVALS_MEMORY_S)


class LoadRule:
    """Learns from an engine's steps and loads, and chooses for each of its hits."""

    def __init__(self, shape: EngineShape) -> None:
        self._shape = shape
        self.link, self.steps = LinkRate(), StepTimes()
        self._flying: deque[_Step] = deque(maxlen=shape.overlap)
        self._step = 0
        """The number of the step that is being scheduled."""
        self._ended_s = self._loaded_s = -math.inf
        """When the last step ended, and when a load last began or made progress."""
        self._loads: dict[str, _Load] = {}
        self._counted_step: int | None = None
        """The step whose report completes the counts of the ended loads. An end that vLLM has
        polled overtakes its counts."""
        self._untimed_link_s = 0.0
        """The link's work since a prefill was last timed."""
        self._is_waiting = False
        """Whether a hit waits in this step, so that the later ones wait too."""
        self._arrivals = _Arrivals()
        self._has_arrival = False
        """Whether a request has come since the last step was scheduled."""

    def note_request(self, now_s: float, *, is_alone: bool) -> None:
        """Note that a request has come, with a hit or without."""
        if not (is_alone or self._has_arrival):
            self._arrivals.add(now_s, 1, 0.0)
        self._has_arrival = True

    def begin_step(self, now_s: float, spans: Collection[tuple[int, int]]) -> None:
        """Note a scheduled step, also an empty one, with the tokens of each request."""
        tokens = pairs = prompt_tokens = 0
        for start, end in spans:
            tokens += end - start
            pairs += end * end - start * start
            if end - start > _MOST_DECODED_TOKENS:
                prompt_tokens += end - start
        is_prefill = prompt_tokens >= LEAST_PREFILL_TOKENS
        is_timed = tokens > 0 and not (self._shape.loads_in_step and self._loads)
        self._flying.append(_Step(now_s, tokens, pairs / 2, is_prefill, is_timed))
        self._step += 1
        self._is_waiting = self._has_arrival = False

    def end_step(self, now_s: float) -> tuple[int, float] | None:
        """Note the end of the oldest step. Return its tokens and seconds if it was a prefill."""
        if not self._flying:
            return None
        step = self._flying.popleft()
        seconds, self._ended_s = now_s - max(step.scheduled_s, self._ended_s), now_s
        if self._shape.loads_in_step:
            for name in list(self._loads):
                self.end_load(name)
        self._follow_idle_link()
        if step.tokens:
            self._arrivals.add(now_s, 0, seconds)
        if not step.is_timed or seconds <= 0:
            return None
        self.steps.count(step.tokens, step.pairs, seconds, is_prefill=step.is_prefill)
        if not step.is_prefill:
            return None
        self._untimed_link_s = 0.0
        return step.tokens, seconds

    def begin_load(self, now_s: float, prompt: Prompt) -> None:
        """Note a load that begins with the step being scheduled."""
        self._loads[prompt.name] = _Load(prompt, prompt.nbytes, self._step)
        self._loaded_s = now_s

    def count_progress(self, now_s: float, nbytes: float, seconds: float) -> None:
        """Count one rank's loading since the last report, before the ends that it reports."""
        self.link.count(nbytes, seconds)
        self._loaded_s = now_s
        self._untimed_link_s += seconds
        begun = (each for each in self._loads.values() if each.step <= self._oldest_step)
        for load in sorted(begun, key=lambda each: each.left_bytes):
            moved = min(nbytes, load.left_bytes)
            load.left_bytes -= moved
            nbytes -= moved

    def end_load(self, name: str) -> None:
        """Note that a load has ended, or that its request has left."""
        if self._loads.pop(name, None):
            self._counted_step = self._step

    def is_loading(self, name: str) -> bool:
        """Whether a request's load has begun, and not ended."""
        return name in self._loads

    def choose(self, now_s: float, prompt: Prompt, queues: Callable[[], Queues]) -> int | None:
        """Return the length up to which a hit is loaded, or None if the request should wait."""
        end = None if self._is_waiting else self._choose(now_s, prompt, queues)
        self._is_waiting = end is None
        return end

    def _choose(self, now_s: float, prompt: Prompt, queues: Callable[[], Queues]) -> int | None:
        cost = self.steps.cost()
        backlog_bytes = sum(load.left_bytes for load in self._loads.values())
        may_wait = backlog_bytes > 0 and not self._shape.loads_in_step
        if not self.link.is_known:
            return None if may_wait and self.link.may_show_in(backlog_bytes) else prompt.hit
        end = prompt.hit if cost is None else self._best_end(now_s, prompt, cost, queues)
        if end < prompt.hit:
            return end
        is_cold = self.steps.most_tokens < LEAST_PREFILL_TOKENS
        if may_wait and is_cold and self.link.seconds(backlog_bytes) > _COLD_BACKLOG_S:
            return None
        return end if cost is None else self._end_before_probe(prompt, cost, is_cold=is_cold)

    @property
    def _oldest_step(self) -> int:
        return self._step - len(self._flying)

    def _follow_idle_link(self) -> None:
        if self._loads or self._counted_step is None or self._oldest_step <= self._counted_step:
            return
        self._counted_step = None
        if self.link.note_idle():
            self._loaded_s = -math.inf  # a longer probe may show a still higher rate

    def _best_end(
        self, now_s: float, prompt: Prompt, cost: Cost, queues: Callable[[], Queues]
    ) -> int:
        compute_s = cost.seconds(prompt.start, prompt.hit)
        if self.link.seconds(prompt.nbytes) * _CLEAR_GAIN <= compute_s:
            return prompt.hit
        queued = queues()
        price = self._pricing(prompt, cost, queued, self._arrivals.per_s(now_s))
        shares = _PARTS if len(queued.waiting) <= _MOST_PROMPTS_FOR_PARTS else ()
        parts = {self._cut(prompt, share * (prompt.hit - prompt.start)) for share in shares}
        prices = {end: price(end) for end in (prompt.hit, prompt.start)}
        for end in sorted(parts - prices.keys()):
            prices[end] = price(end) + _PART_MARGIN * compute_s
        best = min(prices, key=prices.__getitem__)
        idle_s = now_s - self._loaded_s
        if best > prompt.start or idle_s < _LEAST_PROBE_GAP_S or self._loads:
            return best
        # Only a load shows that the link has recovered.
        share = LEAST_BUSY_S / 2 / self.link.seconds(prompt.nbytes)
        probe = self._cut(prompt, share * (prompt.hit - prompt.start))
        is_due = idle_s >= min((price(probe) - prices[best]) / _PROBE_SHARE, _MOST_PROBE_GAP_S)
        return probe if is_due else best

    def _end_before_probe(self, prompt: Prompt, cost: Cost, *, is_cold: bool) -> int:
        """Leave a hit's last tokens to the device now and then, since only that shows its speed."""
        tokens = min(4 * self.steps.most_tokens, _PROBE_TOKENS)
        unit = self._shape.part_tokens
        end = max(prompt.hit - math.ceil(tokens / unit) * unit, 0) if unit else 0
        end = max(end, prompt.start)
        share = _COLD_PROBE_SHARE if is_cold else _PROBE_SHARE
        is_due = cost.seconds(end, prompt.hit) < share * self._untimed_link_s
        if not is_due or prompt.hit - end < tokens or prompt.end - prompt.hit >= tokens:
            return prompt.hit
        self._untimed_link_s = 0.0
        return end

    def _cut(self, prompt: Prompt, tokens: float) -> int:
        """Return the end of a hit's shortest part that has so many tokens."""
        if not (unit := self._shape.part_tokens):
            return prompt.hit
        return min(math.ceil((prompt.start + tokens) / unit) * unit, prompt.hit)

    def _pricing(
        self, prompt: Prompt, cost: Cost, queued: Queues, arrivals_per_s: float
    ) -> Callable[[int], float]:
        """Return a function for the seconds that all requests wait if a load ends at a length."""

        def part(end: int) -> Prompt:
            share = (end - prompt.start) / (prompt.hit - prompt.start)
            return prompt._replace(hit=end, nbytes=prompt.nbytes * share)

        if self._shape.loads_in_step:
            return lambda end: self.link.seconds(part(end).nbytes) + cost.seconds(end, prompt.hit)
        outlook = self._outlook(cost)
        has_hits = any(each.hit > each.start for each in queued.waiting[1:])

        def price(end: int, eagerness: float) -> float:
            forecast = Forecast(outlook, queued, part(end), eagerness)
            # A request that comes while the device has this work waits for half of it.
            later = queued.more + arrivals_per_s * forecast.device_s / 2
            return forecast.waits_s + later * forecast.device_s

        ways = _EAGERNESSES if has_hits else _EAGERNESSES[:1]
        return lambda end: min(price(end, eagerness) for eagerness in ways)

    def _outlook(self, cost: Cost) -> Outlook:
        least_s, byte_s = self.steps.least_s, self.link.seconds(1)
        flying_s = [
            max(step.tokens * cost.token_s + step.pairs * cost.pair_s, least_s * bool(step.tokens))
            for step in self._flying
        ]
        loads = sorted(
            Load(load.left_bytes * byte_s, load.step - self._step, load.prompt)
            for load in self._loads.values()
        )
        if len(loads) > MOST_PROMPTS:
            left_s = sum(load.left_s for load in loads[MOST_PROMPTS - 1 :])
            loads[MOST_PROMPTS - 1 :] = [loads[-1]._replace(left_s=left_s)]
        shape = self._shape
        return Outlook(cost, least_s, byte_s, shape.step_tokens, shape.overlap, flying_s, loads)
