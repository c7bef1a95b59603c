"""The time of a model's steps on a GPU: calculated from its shape, or fitted to measured steps."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from typing import NamedTuple

import numpy as np

from kvlane.base.text.saved_files import UnreadableFileError, cause_of, read_text
from kvlane.errors import ConfigError

BLOCK_TOKENS, TOKEN_BYTES = 32, 512
"""The stand-in's block, and the KV of one of its tokens."""
BATCH_TOKENS, LONGEST_TOKENS, CACHE_TOKENS = 8192, 131_072, 448_000
"""A step, a prompt, and the engine's own cache: for the 8B model, the 59 GB that an H100 spares."""
MAX_STEPS = 10_000

_H100_FLOPS, _H100_BYTES_PER_S = 0.5 * 989e12, 0.8 * 3.35e12
_LIMITS = {"tokens": (1, 1 << 20), "context_tokens": (0, 1 << 24), "step_ms": (0.01, 600_000)}
_LEAST_LONG_STEPS, _MOST_ERROR = 3, 0.5

Span = tuple[int, int]
"""The first token that a step computes for a request, and the one after its last."""


@dataclass(frozen=True, slots=True)
class Pace:
    """A step lasts as long as its arithmetic or its reading of memory, whichever is longer."""

    fixed_s: float = 0
    token_s: float = 0
    pair_s: float = 0
    """The time for a token and one that it attends to."""
    weights_s: float = 0
    context_token_s: float = 0
    """The time to read a token's KV."""

    def step_s(self, spans: Sequence[Span]) -> float:
        """Return the time of a step that computes these spans."""
        tokens = sum(end - start for start, end in spans)
        arithmetic_s = self.fixed_s + tokens * self.token_s + sum(map(_pairs, spans)) * self.pair_s
        reading_s = self.weights_s + self.context_token_s * sum(end for _, end in spans)
        return max(arithmetic_s, reading_s) if spans else 0

    def shrunk(self, scale: int) -> Pace:
        """Return the pace at which one token stands for ``scale``, and one second does too."""
        return replace(
            self,
            fixed_s=self.fixed_s / scale,
            pair_s=self.pair_s * scale,
            weights_s=self.weights_s / scale,
        )


def _pairs(span: Span) -> float:
    return (span[1] ** 2 - span[0] ** 2) / 2


class PacedModel(NamedTuple):
    """A model on its GPUs."""

    name: str
    pace: Pace
    token_bytes: int
    origin: str
    """The source of the pace, as a sentence."""


def _llama(size: str, layers: int, heads: int, inner: int, gpus: int) -> PacedModel:
    head_size, kv_heads, vocabulary = 128, 8, 128_256
    hidden = heads * head_size
    weights = layers * hidden * (2 * head_size * (heads + kv_heads) + 3 * inner)
    token_bytes = 4 * layers * kv_heads * head_size
    flops, bytes_per_s = gpus * _H100_FLOPS, gpus * _H100_BYTES_PER_S
    pace = Pace(
        token_s=2 * weights / flops,
        pair_s=4 * layers * hidden / flops,
        weights_s=2 * (weights + 2 * vocabulary * hidden) / bytes_per_s,
        context_token_s=token_bytes / bytes_per_s,
    )
    origin = (
        f"{size} is Llama 3.1 {size} in BF16 on {gpus} x H100, calculated with half of "
        f"989 TFLOPS and 80 % of 3.35 TB/s."
    )
    return PacedModel(size, pace, token_bytes, origin)


LLAMA_8B = _llama("8B", layers=32, heads=32, inner=14_336, gpus=1)
LLAMA_70B = _llama("70B", layers=80, heads=64, inner=28_672, gpus=4)


class _Step(NamedTuple):
    line: int
    span: Span
    seconds: float


def measured_model(path: Path, token_bytes: int) -> PacedModel:
    """Fit a pace to a CSV file of measured steps, or raise ``ConfigError``."""
    where = f"paced_steps {str(path)!r}"
    try:
        steps = list(_read_steps(read_text(path), where))
    except (OSError, UnreadableFileError, csv.Error) as error:
        raise ConfigError(f"{where} cannot be read: {cause_of(error)}; name a CSV file") from None
    if len(steps) > MAX_STEPS:
        raise ConfigError(f"{where} has {len(steps):,} steps; keep at most {MAX_STEPS:,}")
    pace = _fitted(steps, where)
    misfit, worst = max((abs(pace.step_s([each.span]) / each.seconds - 1), each) for each in steps)
    if misfit > _MOST_ERROR:
        raise ConfigError(
            f"{where}, line {worst.line}: the step takes {1e3 * worst.seconds:g} ms, but the fit "
            f"of all steps gives {1e3 * pace.step_s([worst.span]):.3g} ms; measure it again"
        )
    origin = f"The measured GPU is a fit of {len(steps)} steps, which errs by up to {misfit:.0%}."
    return PacedModel("measured GPU", pace, token_bytes, origin)


def _read_steps(text: str, where: str) -> Iterator[_Step]:
    """Yield the rows below the header. Titles, comments and other columns are skipped."""
    lines = enumerate(text.splitlines(), 1)
    for _, line in lines:
        delimiter = max(",;\t|", key=line.count)
        names = [re.sub(r"[\s-]", "_", cell.lower()) for cell in _cells(line, delimiter)]
        if all(names.count(name) == 1 for name in _LIMITS):
            break
    else:
        raise ConfigError(f"{where} has no header with all of {', '.join(_LIMITS)}; add one")
    for number, line in lines:
        cells = _cells(line, delimiter)
        if not any(cells) or cells[0].startswith("#"):
            continue
        at = f"{where}, line {number}"
        if any(cells[len(names) :]):
            raise ConfigError(f"{at} has more cells than the header; write no comma in a number")
        row = dict(zip(names, cells, strict=False))
        tokens, context, step_ms = (_number(row.get(name, ""), name, at) for name in _LIMITS)
        yield _Step(number, (int(context), int(context + tokens)), step_ms / 1e3)


def _cells(line: str, delimiter: str) -> list[str]:
    rows = csv.reader([line], delimiter=delimiter, skipinitialspace=True)
    return [cell.strip() for row in rows for cell in row]


def _number(cell: str, name: str, at: str) -> float:
    least, most = _LIMITS[name]
    is_count = isinstance(least, int)
    form = r"[0-9]+(\.0)?" if is_count else r"[0-9]*\.?[0-9]+([eE][-+]?[0-9]+)?"
    if not (re.fullmatch(form, cell) and least <= float(cell) <= most):
        kind = "a whole number" if is_count else "a number with a decimal point"
        raise ConfigError(f"{at}: {name} is {cell!r:.40}; write {kind}, from {least} to {most}")
    return float(cell)


def _fitted(steps: Sequence[_Step], where: str) -> Pace:
    """The shortest step is the time to read the weights. The long ones give the arithmetic."""
    weights_s = min((step.seconds for step in steps), default=0)
    long = [step for step in steps if step.seconds >= 2 * weights_s]
    terms = np.array(
        [np.array([1, span[1] - span[0], _pairs(span)]) / seconds for _, span, seconds in long]
    )
    if len({step.span for step in long}) < _LEAST_LONG_STEPS:
        raise ConfigError(
            f"{where} has too few steps; measure one of a single token, and {_LEAST_LONG_STEPS} "
            f"different ones that take at least twice as long"
        )
    # Least squares of the relative errors. Each subset of terms is tried, so that none is negative.
    fits = (
        used * np.linalg.lstsq(terms * used, np.ones(len(long)), rcond=None)[0]
        for used in map(np.array, product((0, 1), repeat=terms.shape[1]))
    )
    best = min((fit for fit in fits if min(fit) >= 0), key=lambda f: sum((terms @ f - 1) ** 2))
    fixed_s, token_s, pair_s = best.tolist()
    return Pace(fixed_s, token_s, pair_s, weights_s)
