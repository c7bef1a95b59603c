"""Presents one group of a worker's KV cache as blocks of bytes, for any order of its axes.

vLLM has one strided tensor per layer. A kvlane block is the concatenation of all its layers, or
with split heads that of all its heads, each with all layers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from kvlane.errors import ConfigError

_BATCH_BYTES = 16 << 20
"""Blocks of separate storages move in batches of this size, which take memory on the device."""


class PagedCache:
    """Copies blocks out of the cache and into it. Thread-safe."""

    def __init__(self, layers: Mapping[str, torch.Tensor], num_blocks: int, heads: int = 1) -> None:
        """``heads`` puts so many KV heads apart. Raise ``ConfigError`` for an unknown layout."""
        # Layers that share their cache with another come with the same tensor.
        by_address = {tensor.data_ptr(): (name, tensor) for name, tensor in layers.items()}
        addresses = sorted(by_address)
        ordered = [by_address[address] for address in addresses]
        if not ordered:
            raise ConfigError("this rank lacks layers of one kind; use fewer pipeline stages")
        first = ordered[0][1]
        shapes = {_block_shape(name, tensor, num_blocks) for name, tensor in ordered}
        steps = {b - a for a, b in pairwise(addresses)}
        if len(shapes) > 1 or len(steps) > 1:
            raise ConfigError(
                f"the layers of this model differ in their KV cache ({sorted(shapes)} bytes a "
                f"block and its stride, {sorted(steps)} apart); kvlane knows equal ones only"
            )
        self.layers = {name: addresses.index(each.data_ptr()) for name, each in layers.items()}
        """Each layer's position within a block."""
        self.layer_bytes, stride = shapes.pop()
        self.num_layers = len(ordered)
        self.block_bytes = self.layer_bytes * self.num_layers
        self.device = first.device
        # A layer's bytes are runs of one head each, in which the heads take turns.
        run = self.layer_bytes if heads == 1 else _run_bytes(*ordered[0], heads)
        self._heads = heads
        self._runs = self.layer_bytes // (heads * run), run
        strides = stride, run, steps.pop() if steps else self.layer_bytes, heads * run, 1

        def view_from(tensor: torch.Tensor, num_layers: int) -> torch.Tensor:
            storage = tensor.untyped_storage()
            octets = torch.empty(0, dtype=torch.uint8, device=tensor.device).set_(storage)
            shape = num_blocks, heads, num_layers, *self._runs
            return octets.as_strided(shape, strides, tensor.data_ptr() - storage.data_ptr())

        self._storages: _OneStorage | _LayerStorages
        if len({tensor.untyped_storage().data_ptr() for _, tensor in ordered}) == 1:
            self._storages = _OneStorage(view_from(first, self.num_layers))
        else:
            self._storages = _LayerStorages([view_from(each, 1)[:, :, 0] for _, each in ordered])

    def new_staging(self, num_bytes: int) -> NDArray[np.uint8]:
        """Memory for as many whole blocks as ``num_bytes`` holds, and one at least."""
        rows = max(num_bytes // self.block_bytes, 1)
        pinned = self.device.type == "cuda"
        staging = torch.zeros((rows, self.block_bytes), dtype=torch.uint8, pin_memory=pinned)
        array: NDArray[np.uint8] = staging.numpy()
        return array

    def written(self) -> Callable[[], None]:
        """Return a function that waits, in any thread, for the device's pending writes."""
        if self.device.type == "cpu":
            return lambda: None  # a CPU has no pending writes
        event = torch.Event(self.device)
        event.record()
        wait: Callable[[], None] = event.synchronize
        return wait

    def gather(self, block_ids: Sequence[int], rows: NDArray[np.uint8]) -> None:
        """Copy each block into one row."""
        self._storages.gather(block_ids, self._layered(rows))

    def scatter(
        self, rows: NDArray[np.uint8], block_ids: Sequence[int], first_layer: int = 0
    ) -> None:
        """Copy rows into blocks from ``first_layer`` on, and wait for the copy."""
        layered = self._layered(rows)
        layers = slice(first_layer, first_layer + layered.shape[2])
        self._storages.scatter(layered, block_ids, layers)
        self.written()()

    def _layered(self, rows: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """View rows as [block, head, layer, run, byte]."""
        return rows.reshape(len(rows), self._heads, rows.shape[1] // self.layer_bytes, *self._runs)


class _OneStorage:
    """Layers in one torch storage. One view covers them all, so a block takes one copy."""

    def __init__(self, blocks: torch.Tensor) -> None:
        # Copy with numpy on a CPU, because torch's thread pools would take cores from the model.
        self._blocks: Any = blocks.numpy() if blocks.device.type == "cpu" else blocks

    def gather(self, block_ids: Sequence[int], rows: NDArray[np.uint8]) -> None:
        for block_id, row in zip(block_ids, self._like_blocks(rows), strict=True):
            row[:] = self._blocks[block_id]

    def scatter(self, rows: NDArray[np.uint8], block_ids: Sequence[int], layers: slice) -> None:
        for row, block_id in zip(self._like_blocks(rows), block_ids, strict=True):
            self._blocks[block_id, :, layers] = row

    def _like_blocks(self, rows: NDArray[np.uint8]) -> Any:
        return rows if isinstance(self._blocks, np.ndarray) else torch.from_numpy(rows)


class _LayerStorages:
    """Layers with a storage each, as in vLLM's extensible cache. No view may span two of them.

    A batch of blocks takes one copy within the device for each layer, and one across the bus.
    """

    def __init__(self, layers: Sequence[torch.Tensor]) -> None:
        self._layers = layers
        self._device = layers[0].device

    def gather(self, block_ids: Sequence[int], rows: NDArray[np.uint8]) -> None:
        for ids, batch in self._batches(block_ids, rows):
            batch.copy_(torch.stack([layer[ids] for layer in self._layers], dim=2))

    def scatter(self, rows: NDArray[np.uint8], block_ids: Sequence[int], layers: slice) -> None:
        for ids, batch in self._batches(block_ids, rows):
            parts = batch.to(self._device).unbind(dim=2)
            for layer, part in zip(self._layers[layers], parts, strict=True):
                layer[ids] = part

    def _batches(
        self, block_ids: Sequence[int], rows: NDArray[np.uint8]
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        if len(rows):
            count = max(_BATCH_BYTES // rows[0].nbytes, 1)
            ids = torch.tensor(block_ids, dtype=torch.int64, device=self._device)
            yield from zip(ids.split(count), torch.from_numpy(rows).split(count), strict=True)


def _run_bytes(name: str, tensor: Any, heads: int) -> int:
    """Return the adjacent bytes of one head, in a tensor [block, head, token, content]."""
    if tensor.ndim != 4 or tensor.shape[1] != heads:
        raise ConfigError(
            f"the KV cache of {name} has the shape {tuple(tensor.shape)}, without an axis for its "
            f"{heads} heads; turn split_heads off"
        )
    return int(tensor.stride()[1] * tensor.element_size())


def _block_shape(name: str, tensor: Any, num_blocks: int) -> tuple[int, int]:
    """Return a layer's block size and stride in bytes. vLLM may split a block into pieces."""
    size = tensor.element_size()
    inner = sorted(zip(tensor.stride()[1:], tensor.shape[1:], strict=True))
    expected = 1
    for stride, length in inner:
        if length > 1 and stride != expected:
            expected = 0
        expected *= length
    pieces, rest = divmod(tensor.shape[0], num_blocks)
    stride = tensor.stride()[0]
    if not expected or not pieces or rest or (pieces > 1 and stride != expected):
        raise ConfigError(
            f"the KV cache of {name} is in a layout that kvlane does not know: shape "
            f"{tuple(tensor.shape)} with strides {tensor.stride()} for {num_blocks} blocks"
        )
    return expected * pieces * size, stride * pieces * size
