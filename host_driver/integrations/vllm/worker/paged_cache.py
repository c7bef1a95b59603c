"""Presents one group of a worker's KV cache as blocks of bytes, on a CPU or on a device.

The layers may differ in size, and each may have a torch storage of its own. One array of chunks
spans them all, so that a batch of blocks is one gather in any layout.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from host_driver.integrations.mover.jobs import Wait
from host_driver.integrations.nonfinite import FloatLayout, Page, float_type, page_of
from host_driver.integrations.vllm.worker.block_map import BlockMap, map_blocks
from host_driver.integrations.vllm.worker.device_copies import DeviceCopies, chunks_of
from kvlane.transport.shared_pages import new_shared_pages

Marks = NDArray[np.bool_]
"""A flag for each block."""


class PagedCache:
    """Copies blocks out of the cache and into it. Thread-safe.

    On a device a copy is only queued, behind the earlier copies of the calling thread. It returns a
    function that waits for its end. On a CPU it has ended, and returns None.
    """

    def __init__(
        self,
        layers: Mapping[str, torch.Tensor],
        num_blocks: int,
        heads: int = 1,
        pages: Mapping[str, Sequence[Page]] | None = None,
    ) -> None:
        """``heads`` puts so many KV heads apart. Raise ``ConfigError`` for an unknown layout.

        ``pages`` describes the values in a head of each layer. By default they have its type.
        """
        blocks = map_blocks(layers, num_blocks, heads)
        self.layers = blocks.layers
        """Each layer's position within a block."""
        self.layer_starts = blocks.layer_starts
        """The bytes before each position, and then those of the whole block."""
        self.num_layers = len(self.layer_starts) - 1
        self.block_bytes = self.layer_starts[-1]
        self._tensors = list(layers.values())
        """These keep the memory of the chunks alive."""
        self.device = self._tensors[0].device
        self._num_blocks, self._chunk_bytes = num_blocks, blocks.chunk_bytes
        floats = _floats_of(layers, blocks, heads, pages)
        self._copies: _CpuCopies | DeviceCopies
        if self.device.type == "cpu":
            self._copies = _CpuCopies(blocks, floats)
        else:
            self._copies = DeviceCopies(blocks, floats, self.device)

    def new_staging(self, num_bytes: int) -> NDArray[np.uint8]:
        """Memory for as many whole blocks as ``num_bytes`` holds, and one at least."""
        rows = max(num_bytes // self.block_bytes, 1)
        return self._copies.new_staging(rows * self.block_bytes).reshape(rows, -1)

    def written(self) -> Wait:
        """Return a function that waits, in any thread, for this thread's pending writes."""
        return self._copies.written()

    def gather(
        self, block_ids: Sequence[int], rows: NDArray[np.uint8], nonfinite: Marks | None = None
    ) -> Wait | None:
        """Copy each block into one row.

        When the copy has ended, the first block with NaN or infinity is marked in ``nonfinite``.
        """
        if not len(block_ids):
            return None
        return self._copies.gather(self._checked(block_ids), rows, nonfinite)

    def scatter(
        self, rows: NDArray[np.uint8], block_ids: Sequence[int], first_layer: int = 0
    ) -> Wait | None:
        """Copy rows into blocks, from ``first_layer`` on."""
        if not len(block_ids):
            return None
        first = self.layer_starts[first_layer] // self._chunk_bytes
        part = slice(first, first + rows.shape[1] // self._chunk_bytes)
        return self._copies.scatter(rows, self._checked(block_ids), part)

    def _checked(self, block_ids: Sequence[int]) -> NDArray[np.int64]:
        """Return the ids as a column. An id beyond the cache would name another layer's bytes."""
        if min(block_ids) < 0 or max(block_ids) >= self._num_blocks:
            raise IndexError(f"a block id is outside the cache's {self._num_blocks} blocks")
        return np.array(block_ids, np.int64).reshape(-1, 1)


class _CpuCopies:
    """Copies with numpy, because torch's thread pools would take cores from the model."""

    def __init__(self, blocks: BlockMap, floats: FloatLayout) -> None:
        self._floats = floats
        self._chunks = chunks_of(blocks, torch.device("cpu"), torch.uint8).numpy()
        self._firsts, self._strides = blocks.firsts, blocks.strides

    def new_staging(self, nbytes: int) -> NDArray[np.uint8]:
        return new_shared_pages(nbytes)

    def written(self) -> Wait:
        return lambda: None  # a CPU has no pending writes

    def gather(
        self, block_ids: NDArray[np.int64], rows: NDArray[np.uint8], nonfinite: Marks | None
    ) -> None:
        index = block_ids * self._strides + self._firsts
        # In the default mode numpy copies twice.
        self._chunks.take(index, axis=0, out=rows.reshape(*index.shape, -1), mode="clip")
        if nonfinite is not None:
            nonfinite[self._floats.count_finite(rows) :] = True

    def scatter(self, rows: NDArray[np.uint8], block_ids: NDArray[np.int64], part: slice) -> None:
        index = block_ids * self._strides[part] + self._firsts[part]
        self._chunks[index] = rows.reshape(*index.shape, -1)


def _floats_of(
    layers: Mapping[str, torch.Tensor],
    blocks: BlockMap,
    heads: int,
    pages: Mapping[str, Sequence[Page]] | None,
) -> FloatLayout:
    """Put the layers' pages into the stored order."""
    names, starts = {at: name for name, at in blocks.layers.items()}, blocks.layer_starts
    of_head: list[Page] = []
    for at, name in sorted(names.items()):
        whole = page_of(float_type(layers[name].dtype), (starts[at + 1] - starts[at]) // heads)
        of_head += pages[name] if pages else [whole]
    return FloatLayout(of_head * heads)
