"""Plays vLLM's next steps in advance, to learn when its requests get their first tokens.

As in vLLM, a step takes the running prompts, then the loaded ones, then the waiting ones, until its
tokens are spent. A load begins only when a step reaches its request, and takes none of the tokens.

The rule's choices follow from these facts about vLLM:
- It asks for a hit only while its step has tokens left. So the first requests of a burst load, and
  the last compute; otherwise the link would idle.
- A load's end is reported with a step's output, and the next step may be scheduled already. So a
  short hit is computed if its load would wait for long steps.
- A running prompt goes before a loaded one, so computing is charged for the loads that it delays.
- A long prefill holds up the requests that come meanwhile, so a busy engine loads a long hit that
  an idle one computes.
- Requests with a common prefix share its blocks, so that prefix is charged once.
"""

from __future__ import annotations

from bisect import insort
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from host_driver.integrations.vllm.load_rule.step_times import Cost


class Prompt(NamedTuple):
    """A request before its first token. The numbers are lengths in tokens."""

    name: str
    start: int
    """The tokens that the engine has."""
    hit: int
    """The tokens that it has after a load."""
    end: int
    nbytes: float = 0
    """One rank's bytes of that load."""
    leader: str = ""
    """An earlier request that brings the tokens before ``start``."""


@dataclass(slots=True)
class Queues:
    """The prompts that want the device or the link, each in vLLM's order."""

    running: list[Prompt] = field(default_factory=list)
    waiting: list[Prompt] = field(default_factory=list)
    """The first is the one to decide on."""
    more: int = 0
    """The number of further requests that wait."""


class Load(NamedTuple):
    """A load that has not been reported. Loads sort in the order in which the link serves them."""

    left_s: float
    step: int
    """The step with which it begins, or after it has ended, the step that reports it."""
    prompt: Prompt


class Outlook(NamedTuple):
    """The engine, as it schedules step 0."""

    cost: Cost
    least_step_s: float
    byte_s: float
    step_tokens: int
    overlap: int
    """The steps in flight at once. A step knows only the reports of those before them."""
    flying_s: Sequence[float]
    """The times of the steps before step 0 that have not ended."""
    loads: Sequence[Load]


class Forecast:
    """The outcome if the first waiting prompt loads its hit, which may be empty."""

    def __init__(self, outlook: Outlook, queues: Queues, first: Prompt, eagerness: float) -> None:
        """A later hit is loaded if its wait for the link is less than ``eagerness`` times the
        delay that computing it would cause."""
        self._outlook, self._first, self._eagerness = outlook, first, eagerness
        self._more = queues.more
        self._running = deque((each.start, each.end) for each in queues.running)
        self._waiting = deque([first, *queues.waiting[1:]])
        self._link = sorted(outlook.loads)
        self._loaded: deque[Load] = deque()
        self._loading = {load.prompt.name for load in outlook.loads}
        self._now_s = 0.0
        self._step = -len(outlook.flying_s)
        self.waits_s = 0.0
        """The sum of the times to the first tokens."""
        self.device_s = 0.0
        """The time for which the device computes."""
        for seconds in outlook.flying_s:
            self._end_step(seconds)
        while self._running or self._waiting or self._loading:
            self._run_step()

    def _run_step(self) -> None:
        outlook = self._outlook
        room, seconds, firsts = outlook.step_tokens, 0.0, 0
        while room and (span := self._next_span()):
            start, end = span
            if room == outlook.step_tokens and end - start > 3 * room:
                room *= (end - start) // room - 1  # nothing else happens in these steps
            stop = min(end, start + room)
            room -= stop - start
            seconds += outlook.cost.seconds(start, stop)
            if stop < end:
                self._running.appendleft((stop, end))
            else:
                firsts += 1
        self.device_s += seconds
        if room < outlook.step_tokens:
            seconds = max(seconds, outlook.least_step_s)
        elif self._link and not self._loaded:
            seconds = self._link[0].left_s
        self._end_step(seconds)
        self.waits_s += firsts * self._now_s

    def _next_span(self) -> tuple[int, int] | None:
        """Return the next tokens to compute, and begin the loads of the prompts before them."""
        if self._running:
            return self._running.popleft()
        if self._loaded and self._loaded[0].step <= self._step - self._outlook.overlap:
            prompt = self._loaded.popleft().prompt
            self._loading.remove(prompt.name)
            return prompt.hit, prompt.end
        skipped: list[Prompt] = []
        span = None
        while self._waiting and span is None:
            prompt = self._waiting.popleft()
            if prompt.leader in self._loading:
                skipped.append(prompt)
            elif self._is_loaded(prompt):
                insort(self._link, Load(prompt.nbytes * self._outlook.byte_s, self._step, prompt))
                self._loading.add(prompt.name)
            else:
                span = prompt.start, prompt.end
        self._waiting.extendleft(reversed(skipped))
        return span

    def _is_loaded(self, prompt: Prompt) -> bool:
        if prompt is self._first or prompt.hit <= prompt.start:
            return prompt.hit > prompt.start
        link_s = sum(load.left_s for load in self._link) + prompt.nbytes * self._outlook.byte_s
        delayed = 1 + len(self._waiting) + self._more
        delay_s = delayed * self._outlook.cost.seconds(prompt.start, prompt.hit)
        return link_s < self._eagerness * delay_s

    def _end_step(self, seconds: float) -> None:
        """Let the link work for a step's time."""
        self._now_s += seconds
        at = 0
        while at < len(self._link):
            left_s, step, prompt = self._link[at]
            if step > self._step:
                at += 1
            elif left_s <= seconds:
                seconds -= left_s
                del self._link[at]
                self._loaded.append(Load(0.0, self._step, prompt))
            else:
                del self._link[at]
                insort(self._link, Load(left_s - seconds, step, prompt))
                break
        self._step += 1
