"""Keeps NaN and infinity out of the agent, where they would spoil the answers of every replica.

Only bytes whose type is certain are tested. Padding and packed formats may hold any bits.
NaN reaches all later layers and tokens, so these parts are left to the test of their neighbours:
convolution states beside a draft model, DeepSeek's FP8 values on AMD's gfx94, the layers and blocks
of a tier's row whose form is unknown, and states or draft heads whose type the engine hides.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations._nonfinite_kernels import count_finite
from host_driver.operations.buffers import Blocks

_WARNING_INTERVAL_S = 60
_MOST_REQUESTS = 65_536

_logger = logging.getLogger(__name__)


class FloatType(NamedTuple):
    """A value is NaN or infinite if its bits under ``mask`` equal ``pattern``."""

    nbytes: int
    mask: int
    pattern: int


_TYPES = {
    "float64": FloatType(8, 0x7FF << 52, 0x7FF << 52),
    "float32": FloatType(4, 0x7F800000, 0x7F800000),
    "float16": FloatType(2, 0x7C00, 0x7C00),
    "bfloat16": FloatType(2, 0x7F80, 0x7F80),
    "float8_e4m3fn": FloatType(1, 0x7F, 0x7F),
    "float8_e5m2": FloatType(1, 0x7C, 0x7C),
    "float8_e8m0fnu": FloatType(1, 0xFF, 0xFF),
    "float8_e4m3fnuz": FloatType(1, 0xFF, 0x80),
    "float8_e5m2fnuz": FloatType(1, 0xFF, 0x80),
}
_FP8_SETTINGS = {"fp8": "float8_e4m3fn", "fp8_e4m3": "float8_e4m3fn", "fp8_e5m2": "float8_e5m2"}
PLAIN_FP8_MULTIPLE = 32
"""A token of plain FP8 has a multiple of so many bytes. One with scales, such as 132, has not."""


def float_type(dtype: object) -> FloatType | None:
    """Return the floating type of torch or numpy, or of that name; None for any other."""
    return _TYPES.get(str(dtype).removeprefix("torch."))


def fp8_type(setting: str, *, is_fnuz: bool) -> FloatType | None:
    """Return the type of raw bytes under an engine's ``--kv-cache-dtype``, if that is plain FP8.

    ``is_fnuz`` tells whether the device has AMD's variant.
    """
    if setting.startswith("float8"):
        return float_type(setting)
    if setting not in _FP8_SETTINGS:
        return None
    return _TYPES["float8_e4m3fnuz" if is_fnuz else _FP8_SETTINGS[setting]]


class Span(NamedTuple):
    """Values of one type: equal runs of bytes, in each of some equal pages."""

    type: FloatType
    start: int
    run_bytes: int
    runs: int = 1
    run_stride: int = 0
    pages: int = 1
    page_stride: int = 0

    @property
    def end(self) -> int:
        """The offset after its last byte."""
        last_run = (self.pages - 1) * self.page_stride + (self.runs - 1) * self.run_stride
        return self.start + last_run + self.run_bytes


class Page(NamedTuple):
    """A part of a block, such as one layer. Its spans have one page, and start within it."""

    nbytes: int
    spans: tuple[Span, ...] = ()


def page_of(kind: FloatType | None, nbytes: int) -> Page:
    """Describe bytes that all have one type, or none."""
    return Page(nbytes, (Span(kind, 0, nbytes),) if kind and nbytes else ())


class FloatLayout:
    """The places of a block's floating values."""

    def __init__(self, pages: Iterable[Page] = ()) -> None:
        """The block consists of ``pages``. Equal neighbours share their spans."""
        spans, self.nbytes = list[Span](), 0
        for page, equal in groupby(pages):
            count = len(list(equal))
            spans += (_repeated(span, self.nbytes, count, page.nbytes) for span in page.spans)
            self.nbytes += count * page.nbytes
        self.spans = tuple(spans)

    def count_finite(self, blocks: Blocks) -> int:
        """Count the blocks in host memory before the first one with NaN or infinity."""
        if not self.spans or not len(blocks):
            return len(blocks)
        addresses, least_bytes = _addresses_of(blocks)
        if least_bytes < (needed_bytes := max(span.end for span in self.spans)):
            raise ValueError(f"a block has {least_bytes} bytes, but its values need {needed_bytes}")
        return int(count_finite(addresses, self._table))

    @cached_property
    def _table(self) -> NDArray[np.int64]:
        rows = [(*_words_of(span.type), *span[1:]) for span in self.spans]
        return np.array(rows, np.uint64).view(np.int64)


class AmbiguousLayout(FloatLayout):
    """A block in host memory whose parts each have one of several formats, and do not tell which.

    A part passes if it is finite in any of them. A wrong format takes some of the other bytes for
    NaN, and a token of NaN fills so many bytes that each format finds it.
    """

    def __init__(self, parts: Iterable[Sequence[Sequence[Page]]]) -> None:
        """Each of the ``parts`` lists its formats, and each format its pages."""
        super().__init__()
        self._parts = list[list[FloatLayout]]()
        for formats in parts:
            self._parts.append([FloatLayout([Page(self.nbytes), *pages]) for pages in formats])
            self.nbytes = self._parts[-1][0].nbytes

    def count_finite(self, blocks: Blocks) -> int:
        """Count the blocks before the first one with a part that is finite in no format."""
        for formats in self._parts:
            blocks = blocks[: max(layout.count_finite(blocks) for layout in formats)]
        return len(blocks)


def _count_finite_blocks(layouts: Sequence[FloatLayout], blocks: Blocks) -> int:
    """Like ``FloatLayout.count_finite``, with a layout for each block."""
    distinct, count = dict.fromkeys(layouts), len(layouts)
    if len(distinct) == 1:
        return layouts[0].count_finite(blocks)
    for layout in distinct:
        own = [at for at in range(count) if layouts[at] is layout]
        count = [*own, count][layout.count_finite([blocks[at] for at in own])]
    return count


class NonfiniteRequests:
    """The latest requests that have computed NaN or infinity, on which their later blocks build.

    One thread adds. A request's last saves follow its end, so that does not remove it.
    """

    def __init__(self) -> None:
        self._ids: OrderedDict[str, None] = OrderedDict()

    def add(self, request_id: str) -> None:
        """Remember a request, and forget the oldest beyond the limit."""
        self._ids[request_id] = None
        if len(self._ids) > _MOST_REQUESTS:
            self._ids.popitem(last=False)

    def __contains__(self, request_id: str) -> bool:
        return request_id in self._ids


@dataclass(slots=True)
class FloatTest:
    """Tests the blocks of one save in host memory, batch by batch."""

    layouts: Sequence[FloatLayout]
    """One for each block."""
    parts: int = 1
    """The number of adjacent blocks that are stored or dropped together."""
    request_id: str = ""
    requests: NonfiniteRequests = field(default_factory=NonfiniteRequests)
    dropped_blocks: int = 0
    """The last blocks, from the first with NaN or infinity on."""
    _finite_blocks: int = 0

    def count_storable(self, blocks: Blocks, most: int) -> int:
        """Test up to the block ``most``, and count the blocks from the first on that are finite."""
        untested = slice(self._finite_blocks, most + -most % self.parts)
        if self.request_id not in self.requests:
            finite = _count_finite_blocks(self.layouts[untested], blocks[untested])
            self._finite_blocks += finite - finite % self.parts
        if self._finite_blocks < untested.stop:
            self.requests.add(self.request_id)
            self.dropped_blocks = len(blocks) - self._finite_blocks
        return min(self._finite_blocks, most)


class NonfiniteDrops:
    """Counts the blocks that were not stored for NaN or infinity, and warns. Thread-safe."""

    def __init__(self, report: Callable[[int], None] = lambda _: None) -> None:
        """``report`` tells the agent of new drops, and does not wait."""
        self.blocks, self._report = 0, report
        self._lock = threading.Lock()
        self._warned_s = -math.inf

    def add(self, blocks: int) -> None:
        """Count a block with such a value, and the later ones of its request."""
        if not blocks:
            return
        self._report(blocks)
        with self._lock:
            self.blocks += blocks
            if (now_s := time.monotonic()) - self._warned_s < _WARNING_INTERVAL_S:
                return
            self._warned_s = now_s
        _logger.warning(
            "kvlane: the engine has computed NaN or infinity, so blocks were not stored (%d so "
            "far); reset the engine's own prefix cache, and check its device and its data types",
            self.blocks,
        )


def _repeated(span: Span, start: int, pages: int, page_bytes: int) -> Span:
    if span.run_bytes == page_bytes:
        return Span(span.type, start, pages * page_bytes)
    return span._replace(start=start + span.start, pages=pages, page_stride=page_bytes)


def _words_of(kind: FloatType) -> tuple[int, int, int]:
    """Repeat the mask, the pattern and all bits but the sign for each value of a 64-bit word."""
    bits = 8 * kind.nbytes
    ones = ((1 << 64) - 1) // ((1 << bits) - 1)
    return ones * kind.mask, ones * kind.pattern, ones * ((1 << (bits - 1)) - 1)


def _addresses_of(blocks: Blocks) -> tuple[NDArray[np.int64], int]:
    """Return the address of each block, and the length of the shortest."""
    if isinstance(blocks, np.ndarray):
        offsets = np.arange(len(blocks), dtype=np.int64) * blocks.strides[0]
        return blocks.ctypes.data + offsets, len(np.frombuffer(blocks[0], np.uint8))
    arrays: list[Any] = [np.frombuffer(block, np.uint8) for block in blocks]
    return np.array([each.ctypes.data for each in arrays], np.int64), min(map(len, arrays))
