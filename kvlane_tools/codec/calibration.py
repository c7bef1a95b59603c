"""Calibration: runs a model over text, and measures its caches and the weight of errors in them."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from dpu_agent.offload.calibration.coding import FIRST_TOKENS
from dpu_agent.offload.calibration.tables import Tables, TablesHeader
from kvlane.errors import ConfigError
from kvlane.limits import MAX_TABLES_BYTES
from kvlane_tools.codec.fitting import fit_tables
from kvlane_tools.codec.model import Context, Tell, TriedModel, turned
from kvlane_tools.codec.passages import passages_of

_TASKS = (
    "Sum this up in a few sentences.",
    "Who would need this, and for what?",
    "Name the most important facts here.",
    "Quote the part that is hardest to understand, and explain it.",
)
_REACH, _ANSWER_TOKENS = 3, 40
_UNSEEN_PART = 4
_LOUDEST_SHARE = 0.98


def calibrate(
    model: TriedModel, texts: Sequence[Path], count: int, tokens: int, fast_only: bool, tell: Tell
) -> Tables:
    """Fit tables to so many contexts of so many tokens. A quarter as many more set the sizes."""
    layout, (frequencies, are_adjacent) = model.layout, model.rotation()

    def header_of(contexts: Sequence[Context]) -> TablesHeader:
        return TablesHeader(
            **{name: getattr(layout, name) for name in ("rotation", "layers", "heads", "head_dim")},
            model=layout.model,
            turned_pairs=len(frequencies),
            pairs_are_adjacent=are_adjacent,
            reach=0 if fast_only else _REACH,
            made_s=time.time_ns() // 10**9,
            passages=" ".join(each.digest for each in contexts),
        )

    if (nbytes := header_of([]).array_bytes) > MAX_TABLES_BYTES:
        raise ConfigError(f"the tables would have {nbytes >> 30} GiB; pass --fast-only")
    total = count + max(1, count // _UNSEEN_PART)
    contexts = model.contexts(passages_of(texts, tokens), _TASKS, total, tokens, tell)
    header, unseen = header_of(contexts), [each.rows for each in contexts[count:]]
    del contexts[count:]
    model.answer(contexts, _ANSWER_TOKENS, tell)
    back = -torch.outer(torch.arange(tokens, dtype=torch.float32), torch.from_numpy(frequencies))
    rows = np.empty((count, tokens - FIRST_TOKENS, layout.channels), np.float32)
    energies = np.empty(rows.shape[:2], np.float32)
    weights, rng = torch.zeros(()), torch.Generator().manual_seed(0)
    for number in range(count):
        tell(f"weighing context {number + 1} of {count}")
        context = contexts.pop()
        gradient = turned(model.gradient(context, rng), back, are_adjacent)
        own, energies[number] = _weights_of(gradient[FIRST_TOKENS:].flatten(1, 3))
        weights = weights + own
        rows[number] = turned(context.states, back, are_adjacent)[FIRST_TOKENS:].flatten(1)
    measured = rows.reshape(-1, layout.channels), weights.double().numpy(), energies.ravel()
    return fit_tables(header, frequencies, *measured, unseen, tell)


def _weights_of(gradient: Any) -> tuple[Any, Any]:
    """Return the sum of each head's outer products, and each token's energy in units of that.

    The loudest tokens get finer steps of their own, so they must not decide the sum.
    """
    norms = gradient.flatten(1).norm(dim=1).clamp_min(1e-30)
    damped = gradient * (norms.quantile(_LOUDEST_SHARE) / norms).clamp_max(1)[:, None, None]
    weights = torch.einsum("thi,thj->hij", damped, damped)
    usual = weights.diagonal(0, 1, 2)
    return weights, (gradient.square() / (usual + 0.01 * usual.mean() + 1e-30)).sum((1, 2))
