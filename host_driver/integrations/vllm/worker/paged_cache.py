"""Presents one group of a worker's KV cache as blocks of bytes, on a CPU or on a device.

The layers may differ in size, and each may have a torch storage of its own. One array of chunks
spans them all, so that a batch of blocks is one gather in any layout.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from numpy.typing import NDArray

from host_driver.integrations.mover.jobs import Wait
from host_driver.integrations.nonfinite import FloatLayout, Page, Span, float_type, page_of
from host_driver.integrations.vllm.worker.block_map import BlockMap, map_blocks
from host_driver.integrations.vllm.worker.device_waits import sleeping_wait

_WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""Types by their size. A device's kernels move one element in each thread."""

Marks = NDArray[np.bool_]
"""A flag for each block."""

_this_thread = threading.local()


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
        self._chunks: _CpuChunks | _DeviceChunks
        if self.device.type == "cpu":
            self._chunks = _CpuChunks(blocks, floats)
        else:
            self._chunks = _DeviceChunks(blocks, floats, self.device)

    def new_staging(self, num_bytes: int) -> NDArray[np.uint8]:
        """Memory for as many whole blocks as ``num_bytes`` holds, and one at least."""
        rows = max(num_bytes // self.block_bytes, 1)
        pinned = self.device.type != "cpu"
        staging = torch.zeros((rows, self.block_bytes), dtype=torch.uint8, pin_memory=pinned)
        array: NDArray[np.uint8] = staging.numpy()
        return array

    def written(self) -> Wait:
        """Return a function that waits, in any thread, for this thread's pending writes."""
        if self.device.type == "cpu":
            return lambda: None  # a CPU has no pending writes
        return _end_of(torch.accelerator.current_stream(self.device))

    def gather(
        self, block_ids: Sequence[int], rows: NDArray[np.uint8], nonfinite: Marks | None = None
    ) -> Wait | None:
        """Copy each block into one row.

        When the copy has ended, the first block with NaN or infinity is marked in ``nonfinite``.
        """
        if not len(block_ids):
            return None
        return self._chunks.gather(self._checked(block_ids), rows, nonfinite)

    def scatter(
        self, rows: NDArray[np.uint8], block_ids: Sequence[int], first_layer: int = 0
    ) -> Wait | None:
        """Copy rows into blocks, from ``first_layer`` on."""
        if not len(block_ids):
            return None
        first = self.layer_starts[first_layer] // self._chunk_bytes
        part = slice(first, first + rows.shape[1] // self._chunk_bytes)
        return self._chunks.scatter(rows, self._checked(block_ids), part)

    def _checked(self, block_ids: Sequence[int]) -> NDArray[np.int64]:
        """Return the ids as a column. An id beyond the cache would name another layer's bytes."""
        if min(block_ids) < 0 or max(block_ids) >= self._num_blocks:
            raise IndexError(f"a block id is outside the cache's {self._num_blocks} blocks")
        return np.array(block_ids, np.int64).reshape(-1, 1)


class _CpuChunks:
    """Copies with numpy, because torch's thread pools would take cores from the model."""

    def __init__(self, blocks: BlockMap, floats: FloatLayout) -> None:
        self._floats = floats
        self._chunks = _chunks_of(blocks, torch.device("cpu"), torch.uint8).numpy()
        self._firsts, self._strides = blocks.firsts, blocks.strides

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


class _DeviceChunks:
    """Moves a batch with one kernel and one transfer, and never waits for the device.

    The test for NaN follows in the same stream, so one wait serves both.

    torch reuses freed memory at once within the stream that allocated it. So each tensor is
    allocated and used in the calling thread's own stream only.
    """

    def __init__(self, blocks: BlockMap, floats: FloatLayout, device: torch.device) -> None:
        self._device, self._spans = device, floats.aligned_spans
        self._word = _WORDS[math.gcd(max(_WORDS), blocks.chunk_bytes, blocks.address)]
        self._chunks = _chunks_of(blocks, device, self._word)
        self._map = _pinned(np.stack([blocks.firsts, blocks.strides]))
        self._of_thread = threading.local()

    def gather(
        self, block_ids: NDArray[np.int64], rows: NDArray[np.uint8], nonfinite: Marks | None
    ) -> Wait:
        with _own_stream(self._device) as stream:
            batch = self._chunks.index_select(0, self._index(block_ids, slice(None)))
            batch = batch.view(torch.uint8).view(rows.shape)
            torch.from_numpy(rows).copy_(batch, non_blocking=True)
            if nonfinite is None:
                return _end_of(stream)
            exponents = [_highest_exponents(batch, span) for span in self._spans]
            copied = _end_of(stream)

        def wait() -> None:
            copied()
            for span, highest in zip(self._spans, exponents, strict=True):
                nonfinite[highest.numpy() == span.type.mask] = True

        return wait

    def scatter(self, rows: NDArray[np.uint8], block_ids: NDArray[np.int64], part: slice) -> Wait:
        with _own_stream(self._device) as stream:
            index = self._index(block_ids, part)
            batch = torch.from_numpy(rows).to(self._device, non_blocking=True)
            self._chunks.index_copy_(0, index, batch.view(self._word).view(len(index), -1))
            return _end_of(stream)

    def _index(self, block_ids: NDArray[np.int64], part: slice) -> torch.Tensor:
        """Compute the numbers of the chunks on the device, where there may be a million."""
        if not hasattr(self._of_thread, "map"):
            # Not at the start: vLLM's sleep discards whatever is allocated along with the cache.
            self._of_thread.map = self._map.to(self._device, non_blocking=True)
        firsts, strides = self._of_thread.map[:, part]
        ids = _pinned(block_ids).to(self._device, non_blocking=True)
        return torch.addcmul(firsts, ids, strides).view(-1)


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


def _highest_exponents(batch: torch.Tensor, span: Span) -> torch.Tensor:
    """Queue the test of a span, which overwrites it. The result has a number for each row.

    That is the type's mask if a value is not finite. Integers serve each type, FP8 too.
    """
    kind, size = span.type, span.type.nbytes
    shape = len(batch), span.pages, span.runs, span.run_bytes // size
    strides = [each // size for each in (batch.shape[1], span.page_stride, span.run_stride, size)]
    values = batch.view(_WORDS[size]).as_strided(shape, strides, span.start // size)
    if kind.pattern == kind.mask:
        values.bitwise_and_(kind.mask)
    else:
        values.bitwise_xor_(kind.mask ^ kind.pattern)
    highest = torch.empty(len(batch), dtype=values.dtype, pin_memory=True)
    return highest.copy_(values.amax((1, 2, 3)), non_blocking=True)


def _pinned(numbers: NDArray[np.int64]) -> torch.Tensor:
    """Copy numbers into pinned memory, which torch keeps until its transfers have ended."""
    pinned = torch.empty(numbers.shape, dtype=torch.int64, pin_memory=True)
    pinned.numpy()[:] = numbers
    return pinned


def _chunks_of(blocks: BlockMap, device: torch.device, word: torch.dtype) -> torch.Tensor:
    """View the addresses of all layers as a row for each chunk. The view owns no memory."""
    nbytes = blocks.num_chunks * blocks.chunk_bytes
    # torch has no public way to span several storages. Its own compiler uses this one.
    storage = torch._C._construct_storage_from_data_pointer(blocks.address, device, nbytes)
    # vLLM may call in inference mode, whose tensors no other thread could change.
    with torch.inference_mode(False):
        return torch.empty(0, dtype=word, device=device).set_(storage).view(blocks.num_chunks, -1)


@contextmanager
def _own_stream(device: torch.device) -> Iterator[torch.Stream]:
    """Queue work in a stream that only this thread uses, so that it overlaps with the model's."""
    _select(device)
    streams = vars(_this_thread)
    if (stream := streams.get(str(device))) is None:
        stream = streams[str(device)] = torch.Stream(device)
    with stream:
        yield stream


def _end_of(stream: torch.Stream) -> Wait:
    """Return a function that waits, in any thread, for the work that the stream has now."""
    device, sleep = stream.device, sleeping_wait(stream)

    def wait() -> None:
        _select(device)
        sleep()

    return wait


def _select(device: torch.device) -> None:
    """A new thread starts on device 0, where any call would cost a context of its own."""
    torch.accelerator.set_device_index(device.index)
