"""The kernels that gather and deal pages agree with joining and slicing bytes."""

import numpy as np
import pytest

from dpu_agent.segments.direct_file import PageSpans, aligned_pages, spans_of
from dpu_agent.segments.layout import PAGE_BYTES, padded
from dpu_agent.segments.writes._page_kernels import deal_pages, gather_pages


def random_pages(rng, count):
    memory = aligned_pages(count * PAGE_BYTES)
    memory[:] = rng.integers(1, 256, len(memory))
    return memory


def gathered(memory, starts, lengths):
    spare, spans = aligned_pages(sum(map(padded, lengths))), np.empty((2 * len(starts), 2), int)
    addresses = memory.ctypes.data + np.array(starts)
    count = gather_pages(addresses, np.array(lengths), spare.ctypes.data, spans)
    return PageSpans(spans[:count], spare)


@pytest.mark.parametrize("seed", range(10))
def test_gathered_pages_are_the_padded_payloads(seed):
    rng = np.random.default_rng(seed)
    memory = random_pages(rng, 12)
    starts = (rng.integers(0, 8, 20) * PAGE_BYTES + rng.choice([0, 0, 1, 512], 20)).tolist()
    lengths = rng.choice([1, 4095, 4096, 4097, 8192, 12000], 20).tolist()
    pages = gathered(memory, starts, lengths)
    payloads = (memory[at : at + n].tobytes() for at, n in zip(starts, lengths, strict=True))
    assert b"".join(pages) == b"".join(each.ljust(padded(len(each)), b"\0") for each in payloads)
    assert not (pages.spans % PAGE_BYTES).any()
    assert spans_of(list(pages)).tolist() == pages.spans.tolist()


def test_aligned_neighbours_are_one_span_and_are_not_copied():
    memory = aligned_pages(3 * PAGE_BYTES)
    pages = gathered(memory, [0, 2 * PAGE_BYTES], [2 * PAGE_BYTES, PAGE_BYTES])
    assert pages.spans.tolist() == [[memory.ctypes.data, len(memory)]]


@pytest.mark.parametrize("skipped", [0, 2, 3, 7, 10])
@pytest.mark.parametrize(("columns", "stripes"), [(2, 1), (3, 2), (4, 3)])
def test_dealt_pages_go_round_the_columns_and_end_in_zeros(skipped, columns, stripes):
    rng = np.random.default_rng(skipped)
    buffers = [random_pages(rng, count).data for count in (1, 2, 5, 3)]
    stage, nbytes = random_pages(rng, columns * stripes + 1), columns * stripes * PAGE_BYTES
    beyond = stage[nbytes:].tobytes()
    deal_pages(spans_of(buffers), skipped, stage.ctypes.data, columns, stripes)
    in_order = stage[:nbytes].reshape(columns, stripes, -1).transpose(1, 0, 2).tobytes()
    assert in_order == b"".join(buffers)[skipped * PAGE_BYTES :][:nbytes].ljust(nbytes, b"\0")
    assert stage[nbytes:].tobytes() == beyond
