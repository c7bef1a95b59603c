"""Finds the addresses of a block's bytes from the strides of each layer's tensor.

vLLM has one strided tensor per layer, whose first axis counts blocks. A kvlane block is the
concatenation of all its layers, or with split heads that of all its heads, each with all layers.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import ConfigError

_HEAD_AXIS = 1


class Runs(NamedTuple):
    """The runs of adjacent bytes that make up block 0, or some of its chunks."""

    addresses: NDArray[np.int64]
    strides: NDArray[np.int64]
    """The distance in bytes to the next block's run."""
    offsets: NDArray[np.int64]
    """The place in the stored order."""
    sizes: NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class BlockMap:
    """A cache as one array of equal chunks, and the chunks that make up each block."""

    address: int
    """The address of the first chunk."""
    chunk_bytes: int
    num_chunks: int
    """The chunks up to the end of the last layer. Those between layers need not be mapped."""
    firsts: NDArray[np.int64]
    """The chunks of block 0, in the stored order."""
    strides: NDArray[np.int64]
    """For each of these, the distance in chunks to the next block's."""
    layers: dict[str, int]
    """Each layer's position within a block."""
    layer_starts: list[int]
    """The bytes before each position, and then those of the whole block."""

    def runs_in(self, start: int, stop: int) -> Runs:
        """Join those of a range of chunks that are neighbours in every block."""
        firsts, strides, size = self.firsts[start:stop], self.strides[start:stop], self.chunk_bytes
        is_first = np.append(True, (np.diff(firsts) != 1) | (np.diff(strides) != 0))
        offsets = np.flatnonzero(is_first) * size
        sizes = np.diff(offsets, append=len(firsts) * size)
        return Runs(
            self.address + firsts[is_first] * size, strides[is_first] * size, offsets, sizes
        )


class _Layer(NamedTuple):
    """One layer's part of block 0, as runs of adjacent bytes."""

    address: int
    runs: NDArray[np.int64]
    """The offsets of the runs, with a row for each head that is stored by itself."""
    run_bytes: int
    stride_bytes: int

    @property
    def nbytes(self) -> int:
        return self.runs.size * self.run_bytes


def map_blocks(tensors: Mapping[str, Any], num_blocks: int, heads: int) -> BlockMap:
    """Map the layers of one group, or raise ``ConfigError`` for an unknown layout."""
    if not tensors:
        raise ConfigError("this rank lacks layers of one kind; use fewer pipeline stages")
    named = {name: _layer_of(name, tensor, num_blocks, heads) for name, tensor in tensors.items()}
    # Layers that share their cache with another come with the same tensor.
    layers = _in_stored_order(list({layer.address: layer for layer in named.values()}.values()))
    positions = {layer.address: position for position, layer in enumerate(layers)}
    address = min(positions)
    offsets = [layer.runs + (layer.address - address) for layer in layers]
    chunk_bytes = math.gcd(
        *(int(np.gcd.reduce(each, axis=None)) for each in offsets),
        *(layer.run_bytes for layer in layers),
        *(layer.stride_bytes for layer in layers),
    )
    firsts, strides = [], []
    for head in range(heads):
        for layer, runs in zip(layers, offsets, strict=True):
            chunks = np.add.outer(runs[head], np.arange(0, layer.run_bytes, chunk_bytes)).ravel()
            firsts.append(chunks // chunk_bytes)
            strides.append(np.full_like(chunks, layer.stride_bytes // chunk_bytes))
    all_firsts, all_strides = np.concatenate(firsts), np.concatenate(strides)
    return BlockMap(
        address=address,
        chunk_bytes=chunk_bytes,
        num_chunks=int((all_firsts + (num_blocks - 1) * all_strides).max()) + 1,
        firsts=all_firsts,
        strides=all_strides,
        layers={name: positions[layer.address] for name, layer in named.items()},
        layer_starts=[0, *accumulate(layer.nbytes for layer in layers)],
    )


def _in_stored_order(layers: list[_Layer]) -> list[_Layer]:
    """Order layers alike in every process: an array of them by address, and others by size.

    The small ones come first, because ``by_layer`` needs all indexers before a step starts.
    """
    by_address = sorted(layers, key=lambda layer: layer.address)
    distances = {b.address - a.address for a, b in pairwise(by_address)}
    if len(distances) <= 1 and len({layer.nbytes for layer in layers}) == 1:
        return by_address
    return sorted(layers, key=lambda layer: layer.nbytes)


def _layer_of(name: str, tensor: Any, num_blocks: int, heads: int) -> _Layer:
    """Describe a tensor [block, head, token, content]. Its bytes are stored in address order."""
    if heads > 1 and (tensor.ndim != 4 or tensor.shape[_HEAD_AXIS] != heads):
        raise ConfigError(
            f"the KV cache of {name} has the shape {tuple(tensor.shape)}, without an axis for its "
            f"{heads} heads; turn split_heads off"
        )
    size = tensor.element_size()
    strides = [stride * size for stride in tensor.stride()]
    # vLLM may split a block into pieces for its kernels.
    pieces, rest = divmod(tensor.shape[0], num_blocks)
    if not pieces or rest or _overlaps(size, list(zip(strides, tensor.shape, strict=True))):
        raise ConfigError(
            f"the KV cache of {name} is in a layout that kvlane does not know: shape "
            f"{tuple(tensor.shape)} with strides {tensor.stride()} for {num_blocks} blocks"
        )
    axes = list(zip(strides, (pieces, *tensor.shape[1:]), strict=True))
    head_stride = axes.pop(_HEAD_AXIS)[0] if heads > 1 else 0
    run_bytes, runs = size, np.zeros(1, np.int64)
    for stride, length in sorted(axes):
        if stride == run_bytes:
            run_bytes *= length
        else:
            runs = np.add.outer(np.arange(length) * stride, runs).ravel()
    by_head = np.add.outer(np.arange(heads) * head_stride, runs)
    return _Layer(tensor.data_ptr(), by_head, run_bytes, strides[0] * pieces)


def _overlaps(element_bytes: int, axes: list[tuple[int, int]]) -> bool:
    """Whether an axis, given as stride and length, steps into the span of the finer ones."""
    span = element_bytes
    for stride, length in sorted(axes):
        if length > 1 and stride < span:
            return True
        span += stride * (length - 1)
    return False
