"""A model's tables, and the bytes of their file. Nothing here does I/O.

    file = "KVTB" | version (4) | length of the header (4) | SHA-256 | header | arrays

The SHA-256 covers all behind it, and its first 16 bytes are the tables' id. The header is JSON,
padded to whole words. The arrays are little-endian float32, in shapes that the header decides.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from hashlib import sha256

import numpy as np
from numpy.typing import NDArray

from kvlane.codecs.buffers import Bytes
from kvlane.codecs.cache_layout import CacheLayout, model_name
from kvlane.codecs.steps import FAST, STRONG
from kvlane.errors import StorageFormatError
from kvlane.limits import MAX_TABLES_BYTES, MAX_TABLES_HEADER_BYTES

Floats = NDArray[np.float32]
SUFFIX, ID_BYTES = ".kvtables", 16
_MAGIC, _VERSION = b"KVTB", 1
_START = struct.Struct("<4sII32s")
HEAD_BYTES = _START.size + MAX_TABLES_HEADER_BYTES
"""``parse_head`` needs no more of a file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TablesHeader:
    """The model for which tables were fitted."""

    model: str
    rotation: str
    layers: int
    heads: int
    head_dim: int
    turned_pairs: int
    """The pairs of a key's elements that its position rotates."""
    pairs_are_adjacent: bool
    """False if a pair's elements lie ``turned_pairs`` apart."""
    reach: int
    """The number of layers that predict the next one; 0 if only the fast step has tables."""
    made_s: int
    passages: str = ""
    """Digests of the texts that were used, so that a comparison can take others."""

    @property
    def width(self) -> int:
        """The elements of one token in one layer."""
        return 2 * self.heads * self.head_dim

    def shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shape of each array, in the order of the file."""
        layers, width = self.layers, self.width
        shapes: dict[str, tuple[int, ...]] = {"frequencies": (self.turned_pairs,)}
        shapes |= dict.fromkeys(
            ("means", "importance", "fast_units", "fast_spreads"), (layers, width)
        )
        if self.reach:
            shapes["strong_spreads"] = (layers, width)
            shapes["analysis"] = (layers, width, width)
            shapes["synthesis"] = (layers, width, width)
            shapes["prediction"] = (layers, self.reach * width, width)
        return shapes

    @property
    def array_bytes(self) -> int:
        """The size of all arrays."""
        return 4 * sum(map(math.prod, self.shapes().values()))

    def misfit(self, step: str, layout: CacheLayout) -> str:
        """Say why a step cannot code these blocks with these tables; "" if it can."""
        heads = layout.first_head + layout.heads
        if (layout.layers, layout.head_dim) != (self.layers, self.head_dim) or heads > self.heads:
            return (
                f"they are for {self.layers} layers of {self.heads} heads of {self.head_dim}, not "
                f"for {layout.layers} of {heads} of {layout.head_dim}"
            )
        if step == STRONG and not self.reach:
            return f"they were fitted for {FAST} only"
        if step == STRONG and layout.heads != self.heads:
            return f"{STRONG} needs all {self.heads} heads in one block, and it has {layout.heads}"
        return ""

    def is_for(self, layout: CacheLayout) -> bool:
        """Return whether the tables have the name of a layout's model."""
        return model_name(self.model) == model_name(layout.model)


@dataclass(frozen=True, slots=True, eq=False)
class Tables:
    """Checked tables, whose arrays are views of their file's bytes."""

    id: bytes
    header: TablesHeader
    arrays: Mapping[str, Floats]
    raw: Bytes


def emit_tables(header: TablesHeader, arrays: Mapping[str, Floats]) -> Bytes:
    """Return the bytes of a file."""
    text = json.dumps(asdict(header)).encode()
    text += b" " * (-len(text) % 4)
    raw = np.empty(_START.size + len(text) + header.array_bytes, np.uint8)
    raw[_START.size :][: len(text)] = np.frombuffer(text, np.uint8)
    for name, view in _views(header, raw[_START.size + len(text) :]).items():
        view[...] = arrays[name]
    _START.pack_into(
        raw.data, 0, _MAGIC, _VERSION, len(text), sha256(raw[_START.size :].data).digest()
    )
    return raw


def parse_head(head: bytes) -> tuple[bytes, TablesHeader, int]:
    """Return a file's id, header and length by its first bytes; errors have only the cause."""
    magic, version, nbytes, digest = _START.unpack(head[: _START.size].ljust(_START.size, b"\0"))
    if magic != _MAGIC:
        raise StorageFormatError("it is cut short or has no tables of kvlane")
    if version != _VERSION:
        raise StorageFormatError(f"it has version {version}, of another kvlane")
    try:
        header = TablesHeader(**json.loads(head[_START.size :][:nbytes]))
    except (ValueError, TypeError, RecursionError):
        raise StorageFormatError("it is damaged or cut short") from None
    if nbytes % 4 or nbytes > MAX_TABLES_HEADER_BYTES or not _is_sound(header):
        raise StorageFormatError("it is damaged, or its header contradicts itself")
    return digest[:ID_BYTES], header, _START.size + nbytes + header.array_bytes


def parse_tables(raw: Bytes) -> Tables:
    """Check a whole file, or raise ``StorageFormatError`` with only the cause."""
    tables_id, header, nbytes = parse_head(raw[:HEAD_BYTES].tobytes())
    digest = _START.unpack_from(raw.data)[-1]
    if len(raw) != nbytes or sha256(raw[_START.size :].data).digest() != digest:
        raise StorageFormatError("it is damaged or cut short")
    arrays = _views(header, raw[nbytes - header.array_bytes :])
    is_finite = all(np.isfinite(each).all() for each in arrays.values())
    if not (is_finite and (arrays["fast_units"] > 0).all()):
        raise StorageFormatError("it has numbers that are out of range")
    return Tables(tables_id, header, arrays, raw)


def _is_sound(header: TablesHeader) -> bool:
    if any(type(getattr(header, each.name)).__name__ != each.type for each in fields(header)):
        return False
    has_sizes = min(header.layers, header.heads, header.head_dim) > 0 <= header.reach
    turns = 0 <= 2 * header.turned_pairs <= header.head_dim and header.head_dim % 2 == 0
    return has_sizes and turns and header.array_bytes <= MAX_TABLES_BYTES


def _views(header: TablesHeader, raw: Bytes) -> dict[str, Floats]:
    views, floats = {}, raw.view("<f4")
    for name, shape in header.shapes().items():
        views[name], floats = floats[: math.prod(shape)].reshape(shape), floats[math.prod(shape) :]
    return views
