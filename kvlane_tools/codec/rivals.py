"""Two other methods for the job of the calibrated steps, as encoders and decoders to compare with.

Both use the same tables and the same entropy coder, so only the method differs.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.offload.calibration.coding import BlockCoder
from dpu_agent.offload.calibration.symbols import decode_symbols, encode_symbols, steps_of
from dpu_agent.offload.calibration.tables import Floats, Tables
from kvlane.codecs.buffers import Bytes
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.codecs.steps import DTYPES, FAST, USUAL_QUALITY

_GROUP, _ROUNDS = 64, 12
_LEVELS_IN_A_SPREAD = 11.0
"""With half as many measurements as elements, this takes about the bytes of ``strong``."""


class Differences:
    """Rounds as ``fast`` does, and codes each token's difference from the one before."""

    def __init__(self, tables: Tables, layout: CacheLayout) -> None:
        self._fast = BlockCoder(tables, FAST, layout, DTYPES[0])

    def encode(self, block: Bytes, position: int) -> bytes:
        """Code the block whose first token has this position."""
        fast, known = self._fast, np.float32(0)
        levels = fast.levels_of(rows := fast.rows_of(block, position), position)
        for row, step in zip(rows, steps_of(levels), strict=True):
            row[:] = np.rint((row / fast.units - known) / step)
            known = known + row * step
        return encode_symbols(rows, levels, fast.order, fast.spreads)

    def decode(self, coded: Bytes, position: int, block: Bytes) -> None:
        """Write a block."""
        fast, layout = self._fast, self._fast.layout
        rows = np.empty((layout.tokens, layout.channels), np.float32)
        rows *= decode_symbols(coded, fast.order, fast.spreads, rows)[:, None]
        fast.write(rows.cumsum(0), np.ones(layout.tokens, np.float32), position, block)


class Sensing:
    """Compressed sensing: seeded random measurements, and recovery by soft thresholds.

    It measures each layer in the basis of ``strong``, where few components are large. A prompt's
    first tokens are kept as ``fast`` keeps them, since no method may round those coarsely.
    """

    def __init__(self, tables: Tables, layout: CacheLayout) -> None:
        self._fast, self._arrays = BlockCoder(tables, FAST, layout, DTYPES[0]), tables.arrays
        self._group = int(np.gcd(_GROUP, tables.header.width))
        noise = np.random.default_rng(0).standard_normal((self._group, self._group // 2))
        self._measures = np.linalg.qr(noise)[0].astype(np.float32)
        spreads = self._grouped(tables.arrays["strong_spreads"][:, None]).clip(1e-3)
        self._thresholds = spreads.mean(-1, keepdims=True) / spreads
        self._order = np.arange(layout.channels // 2 + -(layout.channels // 2) % 4)
        self._spreads = np.full(len(self._order), _LEVELS_IN_A_SPREAD, np.float32)

    def _grouped(self, components: Floats) -> Floats:
        """Deal each layer's sorted components out, so that each group has large and small ones."""
        dealt = components.reshape(*components.shape[:2], self._group, -1)
        return np.swapaxes(dealt, 2, 3)

    def encode(self, block: Bytes, position: int) -> bytes:
        """Code the block whose first token has this position."""
        fast, layout = self._fast, self._fast.layout
        if not position:
            return fast.encode(block, position, USUAL_QUALITY) or b""
        rows = fast.rows_of(block, position).reshape(layout.tokens, layout.layers, -1)
        measured = self._grouped(rows.swapaxes(0, 1) @ self._arrays["analysis"]) @ self._measures
        units = measured.std((1, 2, 3), keepdims=True).clip(1e-9) / _LEVELS_IN_A_SPREAD
        symbols = np.zeros((layout.tokens, len(self._order)), np.float32)
        symbols[:, : layout.channels // 2] = (
            (measured / units).swapaxes(0, 1).reshape(len(rows), -1)
        )
        levels = np.zeros(layout.tokens, np.int8)
        coded = encode_symbols(np.rint(symbols), levels, self._order, self._spreads)
        return bytes(units.tobytes()) + coded

    def decode(self, coded: Bytes, position: int, block: Bytes) -> None:
        """Write a block."""
        fast, layout = self._fast, self._fast.layout
        if not position:
            fast.decode(coded, position, block)
            return
        units = coded[: 4 * layout.layers].view(np.float32).reshape(-1, 1, 1, 1)
        symbols = np.empty((layout.tokens, len(self._order)), np.float32)
        decode_symbols(coded[units.nbytes :], self._order, self._spreads, symbols)
        shape = layout.tokens, layout.layers, -1, self._group // 2
        measured = symbols[:, : layout.channels // 2].reshape(shape).swapaxes(0, 1) * units
        components = self._recovered(measured, units).swapaxes(2, 3)
        rows = components.reshape(layout.layers, layout.tokens, -1) @ self._arrays["synthesis"]
        rows = rows.swapaxes(0, 1).reshape(layout.tokens, -1) / fast.units
        fast.write(rows, np.ones(layout.tokens, np.float32), position, block)

    def _recovered(self, measured: Floats, units: Floats) -> Floats:
        """Alternate between shrinking the components, and making them fit the measurements."""
        flat, measures = measured.reshape(-1, self._group // 2), self._measures
        found: Floats = (flat @ measures.T).reshape(*measured.shape[:3], self._group)
        limit = self._thresholds * units * np.float32(_LEVELS_IN_A_SPREAD / 2)
        for _ in range(_ROUNDS):
            found -= found.clip(-limit, limit)
            rows = found.reshape(-1, self._group)
            rows += (flat - rows @ measures) @ measures.T
            limit *= np.float32(0.75)
        return found


RIVALS: dict[str, type[Differences | Sensing]] = {"differences": Differences, "sensing": Sensing}
