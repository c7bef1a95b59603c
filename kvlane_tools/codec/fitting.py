"""Fits tables to a model's caches and to the weight of errors in them. This needs only numpy."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from numpy.typing import NDArray

from dpu_agent.offload.calibration.coding import BlockCoder
from dpu_agent.offload.calibration.tables import (
    Floats,
    Tables,
    TablesHeader,
    emit_tables,
    parse_tables,
)
from kvlane.codecs.buffers import Bytes
from kvlane.codecs.cache_layout import ROW_AXES, CacheLayout
from kvlane.codecs.steps import DTYPES, FAST, STRONG, USUAL_QUALITY, nominal_bits
from kvlane.errors import ConfigError

Doubles = NDArray[np.float64]
BLOCK_TOKENS = 16
_FIRST_STEP = 0.06
"""The rounding with which predictors are fitted, for weighted channels of variance 1."""
_RIDGE = 1e-3
_TELLING_DEPTHS, _IMPORTANCE_RIDGE = (0.08, 0.3, 0.57, 0.85), 0.3
_LEVELS_IN_AN_OCTAVE = 1.75
"""Twice the energy would deserve a step that is finer by two levels, if the fit were exact."""
_OWN_FLOOR, _COMMON_FLOOR = 0.2, 0.01
"""Shares of a head's and of the model's mean weight that every direction gets, for other texts."""
_SIZING_ROUNDS, _SIZED_BLOCKS = 3, 96


def fit_tables(
    header: TablesHeader,
    frequencies: Floats,
    rows: Floats,
    weights: Doubles,
    energies: Floats,
    unseen: Sequence[Bytes],
    tell: Callable[[str], None] = lambda _: None,
) -> Tables:
    """Return the tables, and use ``rows`` up.

    ``rows`` has the channels of many tokens without rotation, and ``weights`` a matrix for the
    keys and one for the values of each head. ``energies`` says how much each row's errors matter.
    ``unseen`` has other contexts as rows of bfloat16, on which each step gets its nominal size.
    """
    means = rows.mean(0, np.float64).astype(np.float32)
    rows -= means
    variances = np.einsum("ij,ij->j", rows, rows) / len(rows)
    levels = np.einsum("ijj->i", weights) / header.head_dim
    floors = _OWN_FLOOR * levels + _COMMON_FLOOR * levels.mean()
    weights = weights + floors[:, None, None] * np.eye(header.head_dim)
    if not 0 < (scale := (np.einsum("ijj->ij", weights).ravel() * variances).mean()) < np.inf:
        raise ConfigError("the model's cache is constant or not finite; check its weights")
    weights /= scale
    units = _FIRST_STEP / np.sqrt(np.einsum("ijj->ij", weights))
    shape, arrays = (header.layers, header.width), {"frequencies": frequencies}
    arrays |= {"means": means.reshape(shape), "fast_units": units.reshape(shape)}
    arrays["fast_spreads"] = np.sqrt(variances).reshape(shape) / arrays["fast_units"]
    arrays["importance"] = _fit_importance(rows.reshape(len(rows), *shape), energies)
    arrays |= _fit_layers(header, rows, weights, tell) if header.reach else {}
    arrays = {name: each.astype(np.float32, copy=False) for name, each in arrays.items()}
    draft = Tables(b"", header, arrays, np.zeros(0, np.uint8))
    for step in (FAST, STRONG)[: 1 + bool(header.reach)]:
        tell(f"sizing {step}")
        for _ in range(_SIZING_ROUNDS):
            _coarsen(draft, step, 2 ** (_bits(draft, step, unseen) - nominal_bits(step)))
    return parse_tables(emit_tables(header, arrays))


def _fit_importance(rows: Floats, energies: Floats) -> Floats:
    """Fit the levels by which a token's step should be finer, as a sum over a few layers."""
    layers = sorted({int(depth * rows.shape[1]) for depth in _TELLING_DEPTHS})
    telling = rows[:, layers].reshape(len(rows), -1)
    wanted = _LEVELS_IN_AN_OCTAVE * np.log2(energies + 1e-6 * np.median(energies) + 1e-30)
    gram = (telling.T @ telling).astype(np.float64)
    gram += np.diag(_IMPORTANCE_RIDGE * gram.diagonal() + 1e-12)
    found = np.linalg.solve(gram, telling.T @ (wanted - wanted.mean()))
    importance = np.zeros(rows.shape[1:], np.float32)
    importance[layers] = found.reshape(len(layers), -1)
    return importance


def _fit_layers(
    header: TablesHeader, rows: Floats, weights: Doubles, tell: Callable[[str], None]
) -> dict[str, Floats]:
    """Fit each layer to the rounded ones before it, since a decoder has only those."""
    names, width = ("strong_spreads", "analysis", "synthesis", "prediction"), header.width
    arrays = {name: np.zeros(header.shapes()[name], np.float32) for name in names}
    gram = np.zeros((0, 0))
    for layer, own_weights in enumerate(np.split(weights, header.layers)):
        tell(f"fitting layer {layer + 1} of {header.layers}")
        start, inputs = layer * width, len(gram)
        known, own = rows[:, start - inputs : start], rows[:, start : start + width]
        damped = gram + np.diag(_RIDGE * gram.diagonal() + 1e-12)
        predictor = np.linalg.solve(damped, known.T @ own).astype(np.float32)
        rest = own - known @ predictor
        # A fit to so many inputs leaves less of these rows than it will of others.
        optimism = (len(rows) + inputs) / max(len(rows) - inputs, inputs)
        root = _root_of(own_weights) / _FIRST_STEP
        variances, basis = np.linalg.eigh(root @ (rest.T @ rest) @ root * optimism / len(rows))
        arrays["strong_spreads"][layer] = np.sqrt(variances.clip(0))
        arrays["analysis"][layer] = root @ basis
        arrays["synthesis"][layer] = basis.T @ np.linalg.inv(root)
        arrays["prediction"][layer, header.reach * width - inputs :] = predictor
        exact = rest @ arrays["analysis"][layer]
        own += (np.rint(exact) - exact) @ arrays["synthesis"][layer]
        kept = min(inputs, (header.reach - 1) * width)
        new = rows[:, start - kept : start + width].T @ own
        gram = np.block([[gram[inputs - kept :, inputs - kept :], new[:kept]], [new.T]])
    return arrays


def _root_of(weights: Doubles) -> Doubles:
    """Return the square root of the matrix that has these matrices on its diagonal."""
    values, vectors = np.linalg.eigh(weights)
    roots = vectors * np.sqrt(values)[:, None] @ vectors.transpose(0, 2, 1)
    count, size, _ = roots.shape
    whole: Doubles = np.einsum("hij,hg->higj", roots, np.eye(count))
    return whole.reshape(count * size, count * size)


def _bits(tables: Tables, step: str, unseen: Sequence[Bytes]) -> float:
    """Return the bits of an element in a sample of blocks, with first blocks in due proportion."""
    header, tokens = tables.header, min(BLOCK_TOKENS, len(unseen[0]))
    layout = CacheLayout.of_axes(ROW_AXES, header.layers, header.heads, header.head_dim, tokens)
    coder, starts = BlockCoder(tables, step, layout, DTYPES[0]), len(unseen[0]) // tokens
    sizes = []
    for number in range(starts * max(1, _SIZED_BLOCKS // starts)):
        position = number % starts * tokens
        block = unseen[(number + number // starts) % len(unseen)][position:][:tokens].ravel()
        sizes.append(len(coder.encode(block, position, USUAL_QUALITY) or block))
    return 16 * float(np.mean(sizes)) / layout.block_bytes


def _coarsen(tables: Tables, step: str, factor: float) -> None:
    arrays = tables.arrays
    arrays[f"{step}_spreads"][...] /= factor
    if step == FAST:
        arrays["fast_units"][...] *= factor
    else:
        arrays["analysis"][...] /= factor
        arrays["synthesis"][...] *= factor
