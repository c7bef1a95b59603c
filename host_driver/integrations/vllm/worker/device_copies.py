"""Copies blocks between a device's cache and host memory, beside the model's steps.

Long runs of bytes move by DMA. Short ones are gathered by a kernel, which waits for the model's
kernels, and so reaches only a sixth of the link's rate during a prefill.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

import numpy as np
import torch
from numpy.typing import NDArray

from host_driver.integrations.mover.jobs import Wait
from host_driver.integrations.nonfinite import FloatLayout
from host_driver.integrations.vllm.worker.block_map import BlockMap
from host_driver.integrations.vllm.worker.cuda_calls import cuda_calls
from host_driver.integrations.vllm.worker.device_waits import sleeping_wait
from host_driver.integrations.vllm.worker.row_tests import RowTests

LEAST_DMA_BYTES = 8 << 10
"""The least mean length of the runs that move by DMA."""
_WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
"""Types by their size. A device's kernels move one element in each thread."""


class DeviceQueue:
    """One device's streams, of which each thread has its own, and its threads for tests."""

    def __init__(self, device: torch.device) -> None:
        self.cuda, self._device = cuda_calls(device), device
        self.tests = RowTests()
        self._of_thread = threading.local()

    def new_staging(self, nbytes: int) -> NDArray[np.uint8]:
        """Return pinned memory."""
        self._enter_thread()
        if self.cuda:
            return self.cuda.new_staging(nbytes)
        memory: NDArray[np.uint8] = torch.zeros(nbytes, dtype=torch.uint8, pin_memory=True).numpy()
        return memory

    @contextmanager
    def own_stream(self) -> Iterator[torch.Stream]:
        """Queue work in a stream that only this thread uses."""
        self._enter_thread()
        if not hasattr(own := self._of_thread, "stream"):
            own.stream = self.cuda.new_stream() if self.cuda else torch.Stream(self._device)
        with own.stream:
            yield own.stream

    def end_of(self, stream: torch.Stream) -> Wait:
        """Return a function that waits, in any thread, for the work that a stream has now."""
        sleep = sleeping_wait(stream)

        def wait() -> None:
            self._enter_thread()
            sleep()

        return wait

    def _enter_thread(self) -> None:
        """A new thread starts on device 0, where any call would cost a context of its own."""
        if not hasattr(self._of_thread, "has_entered"):
            torch.accelerator.set_device_index(self._device.index)
            if self.cuda:
                self.cuda.enter_thread()
            self._of_thread.has_entered = True


queue_of = cache(DeviceQueue)
"""All groups share a thread's stream, so a wait for one copy covers the earlier ones."""


class DeviceCopies:
    """Queues the copies of one group's blocks, and never waits for the device.

    torch reuses freed memory at once within the stream that allocated it. So each tensor is
    allocated and used in the calling thread's own stream only.
    """

    def __init__(self, blocks: BlockMap, floats: FloatLayout, device: torch.device) -> None:
        self._blocks, self._floats, self._device = blocks, floats, device
        self._queue = queue_of(device)
        self._runs_in = cache(blocks.runs_in)
        runs = blocks.runs_in(0, len(blocks.firsts))
        self._dma = self._queue.cuda if runs.sizes.mean() >= LEAST_DMA_BYTES else None
        self._word = _WORDS[math.gcd(max(_WORDS), blocks.chunk_bytes, blocks.address)]
        self._chunks = chunks_of(blocks, device, self._word)
        self._map = _pinned(np.stack([blocks.firsts, blocks.strides]))
        self._of_thread = threading.local()

    def new_staging(self, nbytes: int) -> NDArray[np.uint8]:
        """Return memory from which the device copies by itself."""
        return self._queue.new_staging(nbytes)

    def written(self) -> Wait:
        """Return a function that waits for the work that the calling thread has queued."""
        return self._queue.end_of(torch.accelerator.current_stream(self._device))

    def gather(
        self,
        block_ids: NDArray[np.int64],
        rows: NDArray[np.uint8],
        nonfinite: NDArray[np.bool_] | None,
    ) -> Wait:
        """Queue a copy of each block into one row, and then the test of the rows."""
        whole = slice(0, len(self._blocks.firsts))
        with self._queue.own_stream() as stream:
            if self._dma:
                on_host, on_device, sizes = self._places(rows, block_ids, whole)
                self._dma.copy(on_device, on_host, sizes)
            else:
                batch = self._chunks.index_select(0, self._index(block_ids, whole))
                batch = batch.view(torch.uint8).view(rows.shape)
                torch.from_numpy(rows).copy_(batch, non_blocking=True)
            copied = self._queue.end_of(stream)
        if nonfinite is None:
            return copied
        return self._queue.tests.begin(copied, self._floats, rows, nonfinite)

    def scatter(self, rows: NDArray[np.uint8], block_ids: NDArray[np.int64], part: slice) -> Wait:
        """Queue a copy of each row into a ``part`` of a block's chunks."""
        with self._queue.own_stream() as stream:
            if self._dma:
                self._dma.copy(*self._places(rows, block_ids, part))
            else:
                index = self._index(block_ids, part)
                batch = torch.from_numpy(rows).to(self._device, non_blocking=True)
                self._chunks.index_copy_(0, index, batch.view(self._word).view(len(index), -1))
            return self._queue.end_of(stream)

    def _places(
        self, rows: NDArray[np.uint8], block_ids: NDArray[np.int64], part: slice
    ) -> tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.int64]]:
        """Return each run's address in the rows, its address in the cache, and its length."""
        runs = self._runs_in(part.start, part.stop)
        assert rows.shape == (len(block_ids), runs.sizes.sum())
        assert rows.strides[1] == 1
        starts = rows.ctypes.data + rows.strides[0] * np.arange(len(rows))[:, None]
        on_device = runs.addresses + block_ids * runs.strides
        return (starts + runs.offsets).ravel(), on_device.ravel(), np.tile(runs.sizes, len(rows))

    def _index(self, block_ids: NDArray[np.int64], part: slice) -> torch.Tensor:
        """Compute the numbers of the chunks on the device, where there may be a million."""
        if not hasattr(self._of_thread, "map"):
            # Not at the start: vLLM's sleep discards whatever is allocated along with the cache.
            self._of_thread.map = self._map.to(self._device, non_blocking=True)
        firsts, strides = self._of_thread.map[:, part]
        ids = _pinned(block_ids).to(self._device, non_blocking=True)
        return torch.addcmul(firsts, ids, strides).view(-1)


def chunks_of(blocks: BlockMap, device: torch.device, word: torch.dtype) -> torch.Tensor:
    """View the addresses of all layers as a row for each chunk. The view owns no memory."""
    nbytes = blocks.num_chunks * blocks.chunk_bytes
    # torch has no public way to span several storages. Its own compiler uses this one.
    storage = torch._C._construct_storage_from_data_pointer(blocks.address, device, nbytes)
    # vLLM may call in inference mode, whose tensors no other thread could change.
    with torch.inference_mode(False):
        return torch.empty(0, dtype=word, device=device).set_(storage).view(blocks.num_chunks, -1)


def _pinned(numbers: NDArray[np.int64]) -> torch.Tensor:
    """Copy numbers into pinned memory, which torch keeps until its transfers have ended."""
    pinned = torch.empty(numbers.shape, dtype=torch.int64, pin_memory=True)
    pinned.numpy()[:] = numbers
    return pinned
