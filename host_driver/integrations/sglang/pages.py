"""Maps the pages of SGLang's host pools to blocks.

If a page's layers are contiguous, the agent reads and writes its keys and values in place. The
layout ``layer_first`` scatters a page over two ranges per layer, so it is copied into one block.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from host_driver.integrations.amd_gpus import has_fnuz
from host_driver.integrations.nonfinite import (
    PLAIN_FP8_MULTIPLE,
    AmbiguousLayout,
    FloatLayout,
    float_type,
    fp8_type,
    page_of,
)
from host_driver.integrations.packed_records import record_page
from host_driver.integrations.releases import SGLANG
from host_driver.integrations.sglang.arguments import argument
from host_driver.integrations.sglang.raw_floats import possible_rows
from kvlane.errors import ConfigError

Part = NDArray[np.uint8]
"""Memory of one block."""

_IN_PLACE = ("page_first", "page_first_direct", "page_head")
_SCATTERED = "layer_first"


class PoolPages:
    """The pages of one host pool. A page is a run of consecutive token indices."""

    part_bytes: tuple[int, ...]
    """Bytes of each block that a page consists of."""
    memory: Sequence[Part] = ()
    """The memory to register with the NIC."""

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._page_indices = _indices_of_page(pool)

    def parts(self, indices: Any, pages: int) -> list[Part]:
        """Return the buffers of all parts of the pages at ``indices``, page by page."""
        if indices is None or len(indices) != pages * self._page_indices:
            found = None if indices is None else len(indices)
            raise ValueError(
                f"{pages} pages have {pages * self._page_indices} indices, not {found}"
            )
        return self._parts(indices)

    def accept(self, indices: Any, parts: Sequence[Part], arrived: NDArray[np.bool_]) -> None:
        """Move retrieved pages from ``parts`` into the pool, unless they are there already."""

    def split(self, page: Any) -> list[Part]:
        """The parts of a page that SGLang has copied out of the pool, or will copy into it."""
        octets = octets_of(page)
        if len(octets) != sum(self.part_bytes):
            raise ValueError(f"a page has {sum(self.part_bytes)} bytes, not {len(octets)}")
        return np.split(octets, np.cumsum(self.part_bytes)[:-1])

    def floats(self, name: str, kv_dtype: str) -> list[FloatLayout]:
        """Describe each part's values. ``kv_dtype`` names the type of raw keys and values."""
        pool, is_fnuz = self._pool, has_fnuz()
        if name.startswith("draft"):
            own = argument("speculative_draft_kv_cache_dtype")
            kv_dtype = str(own or argument("kv_cache_dtype"))
        fp8 = fp8_type(kv_dtype, is_fnuz=is_fnuz) if pool.dtype == torch.uint8 else None
        token_bytes = getattr(pool, "kv_cache_dim", 0)
        if rows := possible_rows(pool, name, is_fnuz=is_fnuz):
            row_bytes = sum(page.nbytes for page in rows[0])
            by_bytes = {
                nbytes: AmbiguousLayout([[row * (nbytes // row_bytes) for row in rows]])
                for nbytes in set(self.part_bytes)
            }
            return [by_bytes[nbytes] for nbytes in self.part_bytes]
        layouts = {}
        for dtype, nbytes in (parts := list(zip(self._types(), self.part_bytes, strict=True))):
            if fp8 and token_bytes % PLAIN_FP8_MULTIPLE:
                page = record_page(token_bytes, nbytes, is_fnuz=is_fnuz, is_by_token=True)
            else:
                is_plain = token_bytes or hasattr(pool, "head_num")
                page = page_of(float_type(dtype) or (fp8 if is_plain else None), nbytes)
            layouts[dtype, nbytes] = FloatLayout([page])
        if "fp4" in kv_dtype and not any(layout.spans for layout in layouts.values()):
            raise ConfigError(
                f"kvlane cannot test heads of {kv_dtype} for NaN; use another --kv-cache-dtype"
            )
        return [layouts[part] for part in parts]

    def _types(self) -> list[Any]:
        """The element type of each part. MXFP8's scales are exponents."""
        raise NotImplementedError

    def _parts(self, indices: Any) -> list[Part]:
        raise NotImplementedError


class PagesInPlace(PoolPages):
    """Pages that the agent reads and writes directly in the pool."""

    def __init__(self, pool: Any) -> None:
        super().__init__(pool)
        self.memory = [octets_of(tensor) for tensor in _tensors(pool)]
        self._starts = [array.ctypes.data for array in self.memory]
        try:
            _, sizes = pool.get_page_buffer_meta(torch.arange(self._page_indices))
        except NotImplementedError as error:
            raise ConfigError(
                f"SGLang {SGLANG.version} gives no storage the pages of a {type(pool).__name__}; "
                f"use SGLang {SGLANG.tested[-1]}, or another --kv-cache-dtype"
            ) from error
        self.part_bytes = tuple(_flat(sizes))

    def _parts(self, indices: Any) -> list[Part]:
        addresses, sizes = self._pool.get_page_buffer_meta(indices)
        ranges = zip(_flat(addresses), _flat(sizes), strict=True)
        return [self._at(address, size) for address, size in ranges]

    def _types(self) -> list[Any]:
        scales = [getattr(self._pool, f"{each}_scale_host", None) for each in "kv"]
        types = [
            torch.float8_e8m0fnu if any(tensor is each for each in scales) else tensor.dtype
            for tensor in _tensors(self._pool)
        ]
        typed = list(zip(self.memory, types, strict=True))
        return [
            next(dtype for memory, dtype in typed if np.may_share_memory(part, memory))
            for part in self._parts(torch.arange(self._page_indices))
        ]

    def _at(self, address: int, size: int) -> Part:
        for start, memory in zip(self._starts, self.memory, strict=True):
            offset = address - start
            if 0 <= offset <= len(memory) - size:
                return memory[offset : offset + size]
        raise ValueError(f"the pool has no {size} bytes at 0x{address:x}")


class CopiedPages(PoolPages):
    """Pages that are copied, each into one block."""

    def __init__(self, pool: Any) -> None:
        super().__init__(pool)
        page = pool.get_dummy_flat_data_page()
        self.part_bytes, self._dtype = (page.nbytes,), page.dtype

    def accept(self, indices: Any, parts: Sequence[Part], arrived: NDArray[np.bool_]) -> None:
        """Copy pages that have arrived into the pool."""
        for index, part, is_there in zip(self._firsts(indices), parts, arrived, strict=True):
            if is_there:
                page = torch.from_numpy(part).view(self._dtype)
                self._pool.set_from_flat_data_page(index, page)

    def _parts(self, indices: Any) -> list[Part]:
        return [octets_of(self._pool.get_data_page(index)) for index in self._firsts(indices)]

    def _types(self) -> list[Any]:
        return [self._dtype]

    def _firsts(self, indices: Any) -> list[int]:
        firsts: list[int] = indices[:: self._page_indices].tolist()
        return firsts


class EmptyPages(PoolPages):
    """Pages without bytes, as in DeepSeek-V4's first pool, whose further pools hold all data.

    Each is stored as one byte, so lookups and events work as for any other pool.
    """

    part_bytes = (1,)

    def split(self, page: Any) -> list[Part]:  # noqa: ARG002 - it is empty
        """Return the byte that stands for a page."""
        return [np.zeros(1, np.uint8)]

    def floats(self, name: str, kv_dtype: str) -> list[FloatLayout]:  # noqa: ARG002
        """Return a layout without values."""
        return [FloatLayout()]

    def _parts(self, indices: Any) -> list[Part]:
        return list(np.zeros((len(indices) // self._page_indices, 1), np.uint8))


def pages_of(pool: Any) -> PoolPages:
    """Choose the access to a pool's pages. An unknown layout raises ``ConfigError``."""
    if getattr(pool, "size_per_token", None) == 0 and pool.kv_buffer is None:
        return EmptyPages(pool)
    if getattr(pool, "get_page_buffer_meta", None) is None or pool.size_per_token == 0:
        raise ConfigError(f"kvlane does not know pages of a {type(pool).__name__}")
    if getattr(pool, "stores_page_envelope", False):  # SGLang 1.0.1 refuses these by itself
        raise ConfigError(
            "kvlane cannot test the untyped pages of this unified memory for NaN; leave out "
            "--enable-unified-memory"
        )
    if pool.layout in _IN_PLACE:
        pages = PagesInPlace(pool)
        _require_scales(pool)
        return pages
    if pool.layout == _SCATTERED:
        return CopiedPages(pool)
    raise ConfigError(
        f"kvlane does not know SGLang's host layout {pool.layout!r}; choose another by "
        f"--hicache-mem-layout: {', '.join((*_IN_PLACE, _SCATTERED))}"
    )


def _require_scales(pool: Any) -> None:
    """Refuse a pool that keeps scales outside the memory that it shows, as on Ascend's NPUs."""
    scales = getattr(pool, "k_scale_host", None)
    if scales is not None and not any(scales is tensor for tensor in _tensors(pool)):
        raise ConfigError(
            f"the pages of a {type(pool).__name__} lack their scales; use another --kv-cache-dtype"
        )


def _flat(numbers: Sequence[Any]) -> list[int]:
    """Flatten addresses or sizes. An MXFP8 pool pairs those of elements and scales."""
    return [int(n) for each in numbers for n in (each if isinstance(each, list) else (each,))]


def _indices_of_page(pool: Any) -> int:
    """Count a page's token indices, over all ranks that share its tokens."""
    # From SGLang 1.0.1 on, a pool may report the count itself.
    told = getattr(pool, "storage_page_span", None)
    return int(told or pool.page_size * getattr(pool, "dcp_size", 1))


def octets_of(tensor: Any) -> Part:
    """The memory of a contiguous tensor."""
    octets: Part = tensor.view(-1).view(torch.uint8).numpy()
    return octets


def _tensors(pool: Any) -> Iterable[Any]:
    listed = getattr(pool, "get_hybrid_pool_buffer", None)
    tensors = [pool.kv_buffer] if listed is None else listed()
    return [tensor for tensor in tensors if tensor is not None and tensor.numel()]
