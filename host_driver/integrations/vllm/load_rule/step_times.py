"""Fits the time of the engine's steps to their tokens and contexts. It has no clock."""

from __future__ import annotations

from collections import deque
from statistics import median_low
from typing import NamedTuple

LEAST_PREFILL_TOKENS = 256
"""A shorter step shows the cost of a step, which is only a ceiling for that of its tokens."""
_USUAL_EVEN_TOKENS = 32_768
"""The context at which attention costs as much as the rest of a model, until that is measured.
Llama 3.1 has 27,000 with 8B parameters, and 52,000 with 70B."""
_LEAST_SPREAD_TOKENS = 6_000
"""Contexts must differ by so much to show the cost of attention."""
_KEPT_STEPS, _TRUSTED_STEPS = 5, 3
_CONTRADICTION = 3.0
"""Steps that differ by this factor have compiled a kernel, or ran on a device that has changed."""


class Cost(NamedTuple):
    """The seconds of a token, and of each token that it attends to."""

    token_s: float
    pair_s: float

    def seconds(self, start: int, end: int) -> float:
        """Return the time to compute a prompt between two lengths."""
        return (end - start) * (self.token_s + self.pair_s * (start + end) / 2)


class _Step(NamedTuple):
    usual_s: float
    """A token's time without context, if attention has its usual cost."""
    token_s: float
    context: float
    tokens: int


class StepTimes:
    """Keeps the last steps of each class, so that short prompts displace no long ones.

    A prefill's class is the magnitude of its context. Any other step has a negative class, by
    the magnitude of its tokens.
    """

    def __init__(self) -> None:
        self._classes: dict[int, deque[_Step]] = {}
        self._medians: dict[int, _Step] = {}
        self._short: deque[float] = deque(maxlen=_KEPT_STEPS)

    @property
    def most_tokens(self) -> int:
        """The size of the largest step that counts; 0 before the first."""
        return max((step.tokens for step in self._medians.values()), default=0)

    @property
    def least_s(self) -> float:
        """The time of a step with hardly any prefill."""
        return median_low(self._short) if self._short else 0.0

    @property
    def ceiling_tokens_per_s(self) -> float:
        """The rate if a prefill took no longer than the shorter steps; 0 before the first step."""
        steps = self._medians.values()
        rates = (max(LEAST_PREFILL_TOKENS / step.tokens, 1) / step.token_s for step in steps)
        return min(rates, default=0.0)

    def count(self, tokens: int, pairs: float, seconds: float, *, is_prefill: bool) -> None:
        """Count a step. ``pairs`` is the sum of its tokens' contexts."""
        context, token_s = pairs / tokens, seconds / tokens
        if not is_prefill:
            self._short.append(seconds)
        key = int(context).bit_length() if is_prefill else -tokens.bit_length()
        steps = self._classes.setdefault(key, deque(maxlen=_KEPT_STEPS))
        steps.append(_Step(token_s / (1 + context / _USUAL_EVEN_TOKENS), token_s, context, tokens))
        self._medians[key] = median = median_low(steps)
        if len(steps) >= _TRUSTED_STEPS:
            least_s = median.usual_s / _CONTRADICTION if is_prefill else 0.0
            for other, step in list(self._medians.items()):
                if other >= 0 and not least_s <= step.usual_s <= median.usual_s * _CONTRADICTION:
                    del self._medians[other], self._classes[other]

    def cost(self) -> Cost | None:
        """Return the best fit, or None before the first step."""
        steps = [step for key, step in self._medians.items() if key >= 0]
        if not self._medians:
            return None
        return _fit(steps or [min(self._medians.values())])


def _fit(steps: list[_Step]) -> Cost:
    """Lay a line through the tokens' times by context. Larger steps weigh more."""
    tokens = sum(step.tokens for step in steps)
    context = sum(step.context * step.tokens for step in steps) / tokens
    token_s = sum(step.token_s * step.tokens for step in steps) / tokens
    contexts = [step.context for step in steps]
    if max(contexts) - min(contexts) < _LEAST_SPREAD_TOKENS:
        pair_s = token_s / (_USUAL_EVEN_TOKENS + context)
    else:
        rise = sum(step.tokens * (step.context - context) * step.token_s for step in steps)
        spread = sum(step.tokens * (step.context - context) ** 2 for step in steps)
        pair_s = min(max(rise / spread, 0.0), token_s / (context + LEAST_PREFILL_TOKENS))
    return Cost(token_s - pair_s * context, pair_s)
