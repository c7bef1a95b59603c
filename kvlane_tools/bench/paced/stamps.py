"""The stand-in's text, and the stamps that take the place of its KV."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.bench.paced.pace import Span

VOCABULARY = 30_000
_FINITE = np.uint64(0x3BFF_3BFF_3BFF_3BFF)
"""The mask that makes a word four finite half floats."""


def scrambled(numbers: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return a hash of each number: the finalizer of SplitMix64."""
    for shift, factor in (30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB):
        numbers = (numbers ^ numbers >> np.uint64(shift)) * np.uint64(factor)
    numbers ^= numbers >> np.uint64(31)
    return numbers


class StampedText:
    """A prompt with its right answer, which is the same under all weights."""

    def __init__(self, prompt: Sequence[int], answer_tokens: int) -> None:
        self.tokens, self.prompt_tokens = list(prompt), len(prompt)
        # Overlapped steps may compute a token beyond the answer.
        for _ in range(answer_tokens + 1):
            self.tokens.append(1 + (31 * self.tokens[-1] + len(self.tokens)) % (VOCABULARY - 1))
        self.answer = self.tokens[len(prompt) : -1]
        places = np.arange(len(self.tokens), dtype=np.uint64) << np.uint64(32)
        hashes = scrambled(np.array(self.tokens, np.uint64) + places)
        self._sums: NDArray[np.uint64] = np.cumsum(hashes, dtype=np.uint64)

    def stamps(self, span: Span, weights: int) -> NDArray[np.uint64]:
        """Return a stamp for each token: a hash of the text so far, and of the weights."""
        return (self._sums[slice(*span)] ^ np.uint64(weights)) & _FINITE
