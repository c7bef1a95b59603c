"""Turns a block into symbols and back, by the tables of its model.

Both steps undo the keys' rotation and subtract each channel's mean. ``fast`` then rounds each
channel to a unit of its own. ``strong`` predicts each layer from the decoded ones before it, and
rounds the rest in a basis in which all errors matter equally. Important tokens get finer steps.
docs/internals/codecs.md says why.
"""

from __future__ import annotations

import functools
import threading

import numpy as np
from numpy.typing import NDArray

from dpu_agent.offload.calibration._row_kernels import place_rows, scale_rows, turn_keys
from dpu_agent.offload.calibration.symbols import (
    LARGEST_SYMBOL,
    Levels,
    decode_symbols,
    encode_symbols,
    steps_of,
)
from dpu_agent.offload.calibration.tables import Floats, Tables
from kvlane.codecs.buffers import Bytes
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.codecs.number_formats import ELEMENTS
from kvlane.codecs.steps import DTYPES, FAST, USUAL_QUALITY

FIRST_TOKENS, _FIRST_LEVEL = 4, -24
"""All later tokens attend to a prompt's first ones, which get a 64 times finer step."""
_FINEST_LEVEL, _COARSEST_LEVEL, _LEVELS_IN_A_QUALITY = -20, 4, 2


class _Scratch(threading.local):
    """A thread's rows. New ones would cost page faults for every block."""

    floats = np.empty(0, np.float32)

    def take(self, tokens: int, channels: int) -> Floats:
        if len(self.floats) < tokens * channels:
            self.floats = np.empty(tokens * channels, np.float32)
        return self.floats[: tokens * channels].reshape(tokens, channels)


_scratch = _Scratch()


def _elements_of(block: Bytes) -> NDArray[np.uint16]:
    """Return a block in the one form that the kernels take; as a rule that is a view."""
    return np.require(block.view(np.uint16), None, ("C", "A", "W"))


class BlockCoder:
    """One step for the blocks of one layout, which its tables must fit. Any thread may call."""

    def __init__(self, tables: Tables, step: str, layout: CacheLayout, dtype: str) -> None:
        self.tables, self.layout, self._dtype, self._is_fast = tables, layout, dtype, step == FAST
        self._numbers = np.array(layout.numbers, np.int64)
        self._means, self.units = self._own("means"), self._own("fast_units")
        # Some of the heads do not tell a token's importance.
        self._importance = self._own("importance") * (layout.heads == tables.header.heads)
        spreads = self._own(f"{step}_spreads")
        self.order = np.argsort(spreads, kind="stable")
        self.spreads: Floats = spreads[self.order]
        if not self._is_fast:
            self.units = np.ones_like(self.units)

    def _own(self, name: str) -> Floats:
        """Return the entries of the layout's heads in an array that has one for each channel."""
        layout = self.layout
        by_head = self.tables.arrays[name].reshape(2 * layout.layers, -1, layout.head_dim)
        return by_head[:, layout.first_head :][:, : layout.heads].flatten()

    def encode(self, block: Bytes, position: int, quality: int) -> bytes | None:
        """Code the block whose first token has this position; None if a number is too large."""
        with np.errstate(all="ignore"):
            symbols = self.rows_of(block, position)
            steps = steps_of(levels := self.levels_of(symbols, position, quality))[:, None]
            if self._is_fast:
                symbols /= self.units
                np.rint(np.divide(symbols, steps, symbols), symbols)
            else:
                symbols = self._analyse(symbols, steps)
        if not -LARGEST_SYMBOL < symbols.min() <= symbols.max() < LARGEST_SYMBOL:
            return None
        return encode_symbols(symbols, levels, self.order, self.spreads)

    def decode(self, coded: Bytes, position: int, block: Bytes) -> None:
        """Write a block, or raise ``CodecError``."""
        rows = _scratch.take(self.layout.tokens, self.layout.channels)
        steps = decode_symbols(coded, self.order, self.spreads, rows)
        if not self._is_fast:
            rows *= steps[:, None]
            steps[:] = 1
            for layer in range(self.layout.layers):
                own, guess = self._predict(rows, layer)
                own[:] = guess + own @ self.tables.arrays["synthesis"][layer]
        self.write(rows, steps, position, block)

    def levels_of(self, rows: Floats, position: int, quality: int = USUAL_QUALITY) -> Levels:
        """Return each token's level. Its own channels tell how much later tokens will need it."""
        wanted = -np.nan_to_num(np.einsum("tc,c->t", rows, self._importance))
        levels = np.rint(wanted).clip(_FINEST_LEVEL, _COARSEST_LEVEL)
        levels[: max(FIRST_TOKENS - position, 0)] = _FIRST_LEVEL
        shifted: Levels = (levels + _LEVELS_IN_A_QUALITY * (USUAL_QUALITY - quality)).astype("i1")
        return shifted

    def rows_of(self, block: Bytes, position: int) -> Floats:
        """Return a block's channels without rotation and means, in this thread's scratch."""
        rows = _scratch.take(self.layout.tokens, self.layout.channels)
        place_rows(rows, self._numbers, _elements_of(block), True)
        if self._dtype != DTYPES[0]:
            rows[:] = rows.view(np.float16)[:, 1::2].astype(np.float32)
        self._turn(rows, position, -1)
        rows -= self._means
        return rows

    def write(self, rows: Floats, steps: Floats, position: int, block: Bytes) -> None:
        """Write a block from rows that count in ``units`` and ``steps``, and change the rows."""
        scale_rows(rows, steps, self.units, self._means)
        self._turn(rows, position, 1)
        if self._dtype != DTYPES[0]:
            largest = ELEMENTS[self._dtype].largest
            halves = rows.clip(-largest, largest).astype(np.float16).view(np.uint16)
            np.left_shift(halves, 16, rows.view(np.uint32), dtype=np.uint32)
        elements = _elements_of(block)
        place_rows(rows, self._numbers, elements, False)
        if not np.may_share_memory(elements, block):
            block[:] = elements.view(np.uint8)

    def _turn(self, rows: Floats, position: int, sign: int) -> None:
        positions = np.arange(position, position + len(rows), dtype=np.float64)
        angles = np.outer(sign * positions, self.tables.arrays["frequencies"])
        turns = np.cos(angles).astype(np.float32), np.sin(angles).astype(np.float32)
        turn_keys(rows, self._numbers, *turns, self.tables.header.pairs_are_adjacent)

    def _predict(self, rows: Floats, layer: int) -> tuple[Floats, Floats]:
        """Return a layer's channels, and their prediction from the layers before."""
        header, start = self.tables.header, layer * self.tables.header.width
        known = rows[:, max(start - header.reach * header.width, 0) : start]
        weights = self.tables.arrays["prediction"][layer]
        return rows[:, start : start + header.width], known @ weights[
            len(weights) - known.shape[1] :
        ]

    def _analyse(self, rows: Floats, steps: Floats) -> Floats:
        """Return the symbols. Each layer is predicted from those that a decoder will have."""
        arrays, symbols = self.tables.arrays, []
        for layer in range(self.layout.layers):
            own, guess = self._predict(rows, layer)
            symbols.append(np.rint((own - guess) @ arrays["analysis"][layer] / steps))
            own[:] = guess + (symbols[-1] * steps) @ arrays["synthesis"][layer]
        return np.hstack(symbols)


@functools.lru_cache(maxsize=64)
def coder_for(tables: Tables, step: str, numbers: tuple[int, ...], dtype: str) -> BlockCoder | None:
    """Return the coder for a layout's ``numbers``; None if the tables do not fit."""
    layout = CacheLayout.of_numbers(numbers)
    return None if tables.header.misfit(step, layout) else BlockCoder(tables, step, layout, dtype)
