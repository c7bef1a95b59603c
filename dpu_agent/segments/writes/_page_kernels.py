"""The pages of a write: gather them from records, and deal them out to the columns of stripes."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.layout import PAGE_BYTES
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import bytes_at, copy
from kvlane.kernels.native.records import Address

Spans = NDArray[np.int64]
"""Shape (n, 2): the address and the length of runs of whole, aligned pages."""


@kernel
def _add_span(spans: Spans, count: int, address: Address[bytes], nbytes: int) -> int:
    if nbytes == 0:
        return count
    check(nbytes > 0 and nbytes % PAGE_BYTES == 0 and address % PAGE_BYTES == 0)
    if count > 0 and spans[count - 1, 0] + spans[count - 1, 1] == address:
        spans[count - 1, 1] += nbytes
        return count
    spans[count, 0], spans[count, 1] = address, nbytes
    return count + 1


@kernel
def gather_pages(
    addresses: NDArray[np.int64], lengths: NDArray[np.int64], spare: Address[bytes], spans: Spans
) -> int:
    """Describe payloads in up to two ``spans`` each, and return the number of spans.

    Bytes that are no whole, aligned page are copied to the zeroed pages at ``spare``.
    """
    check(len(lengths) == len(addresses) and len(spans) >= 2 * len(addresses))
    count = 0
    for i in range(len(addresses)):
        whole = 0 if addresses[i] % PAGE_BYTES else lengths[i] - lengths[i] % PAGE_BYTES
        rest = lengths[i] - whole
        count = _add_span(spans, count, addresses[i], whole)
        copy(spare, addresses[i] + whole, rest)
        rest += -rest % PAGE_BYTES
        count = _add_span(spans, count, spare, rest)
        spare += rest
    return count


@kernel
def deal_pages(
    spans: Spans, skipped_pages: int, stage: Address[bytes], columns: int, stripes: int
) -> None:
    """Fill the data columns at ``stage`` with the pages after the skipped ones, and then zeros."""
    page, end = 0, columns * stripes
    for i in range(len(spans)):
        check(spans[i, 1] % PAGE_BYTES == 0)
        pages = spans[i, 1] // PAGE_BYTES
        for own in range(skipped_pages, min(pages, skipped_pages + end - page)):
            check(page < end)
            target = stage + (page % columns * stripes + page // columns) * PAGE_BYTES
            copy(target, spans[i, 0] + own * PAGE_BYTES, PAGE_BYTES)
            page += 1
        skipped_pages = max(skipped_pages - pages, 0)
    for unused in range(page, end):
        target = stage + (unused % columns * stripes + unused // columns) * PAGE_BYTES
        bytes_at(target, PAGE_BYTES)[:] = 0
