"""Loads a step's blocks layer by layer, so that the model can start on the first layers.

The whole step waits for each layer, so a load without progress is given up. vLLM recomputes its
blocks.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.vllm.copier import Copier, CopyThread
from host_driver.integrations.vllm.plan import BlockRun
from host_driver.integrations.vllm.staging import Wait
from host_driver.regions.block_kernels import crc_blocks

LEAST_BYTES = 1 << 20
"""Smaller layers are retrieved several at a time, or call overhead would dominate."""


@dataclass(slots=True)
class _Wanted:
    """The blocks that one step loads; each array has one entry per block."""

    keys: list[bytes]
    block_ids: NDArray[np.int64]
    stored_sums: NDArray[np.uint32]
    """The agent's checksums with the first part. A change means that the block was replaced."""
    sums: NDArray[np.uint32]
    """Running checksums of the received parts."""
    ready: Wait
    queued_s: float
    loads: int
    last_copy: Wait | None = None


class LayerLoader:
    """Loads each step's blocks in the order of the layers."""

    def __init__(
        self,
        copier: Copier,
        layers: Mapping[str, int],
        layer_starts: Sequence[int],
        *,
        verifies: bool,
    ) -> None:
        """``layers`` and ``layer_starts`` are the cache's. ``verifies`` turns checksums on."""
        self._copier, self._layers, self._verifies = copier, layers, verifies
        self._starts, self._num_layers = layer_starts, len(layer_starts) - 1
        (self._cache,) = copier.caches
        self._silent = dict(layers)
        """The layers that the model has never waited for. An indexer reads without waiting."""
        self._news = threading.Condition()
        self._copies: list[Wait | None] = [None] * self._num_layers
        """For each layer that has left the network, the device's copy if that may still run."""
        self._missing: set[int] = set()
        self._worker = CopyThread("kvlane-layers", self._load)

    def begin(self, runs: Iterable[BlockRun], ready: Wait) -> None:
        """Queue a step's loads, which start when ``ready`` returns. Wait for the silent layers."""
        listed = list(runs)
        queued_s = self._copier.deadline.stalled_s
        keys = self._copier.keys(name for run in listed for name in run.names)
        block_ids = np.array([each for run in listed for each in run.block_ids], np.int64)
        sums = np.zeros((2, len(keys)), np.uint32)
        wanted = _Wanted(keys, block_ids, sums[0], sums[1], ready, queued_s, len(listed))
        with self._news:
            self._copies = []
        self._worker.put(wanted)
        if self._silent:
            self._wait_for(max(self._silent.values()))

    def wait_for_layer(self, name: str) -> None:
        """Wait until this layer of every block has arrived or failed."""
        # A layer without a KV cache does not wait.
        if name in self._layers:
            self._silent.pop(name, None)
            self._wait_for(self._layers[name])

    def take_ended(self) -> dict[str, bool]:
        """Return no requests, because none waits outside its step."""
        return {}

    def take_missing(self) -> set[int]:
        """Wait for the last layer, and return the blocks that failed to load."""
        self._wait_for(self._num_layers - 1)
        with self._news:
            missing, self._missing = self._missing, set()
        return missing

    def close(self) -> None:
        """Wait for the queued loads."""
        self._worker.close()

    def _wait_for(self, layer: int) -> None:
        if len(self._copies) <= layer:
            with self._news:
                self._news.wait_for(lambda: len(self._copies) > layer)
        if copy := self._copies[layer]:
            copy()

    def _load(self, wanted: _Wanted) -> None:
        begun, there = self._copier.clock_s(), np.zeros(0, np.intp)
        try:
            wanted.ready()
            begun = self._copier.clock_s()
            there = self._fetch(wanted)
        finally:
            missing = np.delete(wanted.block_ids, there).tolist()
            nbytes = len(there) * self._cache.block_bytes
            self._copier.count_loads(wanted.loads, len(there), len(missing), nbytes, begun)
            with self._news:
                self._missing.update(missing)
                self._copies = [None] * self._num_layers
                self._news.notify_all()

    def _fetch(self, wanted: _Wanted) -> NDArray[np.intp]:
        """Load all layers, and return the positions of the complete blocks."""
        there = np.arange(len(wanted.keys))
        try:
            for layers in self._parts(len(there)):
                there = self._fetch_layers(wanted, there, layers)
                if layers.stop < self._num_layers:
                    with self._news:
                        self._copies += [wanted.last_copy] * len(layers)
                        self._news.notify_all()
        finally:
            self._copier.staging.wait_for_all()
        if self._verifies:
            there = there[wanted.sums[there] == wanted.stored_sums[there]]
        return there

    def _parts(self, num_blocks: int) -> Iterator[range]:
        """Yield the layers that are retrieved together."""
        first = 0
        if not self._copier.link.pipeline:  # the agent would decode the whole block for each part
            for stop in range(1, self._num_layers):
                if (self._starts[stop] - self._starts[first]) * num_blocks >= LEAST_BYTES:
                    yield range(first, stop)
                    first = stop
        yield range(first, self._num_layers)

    def _fetch_layers(
        self, wanted: _Wanted, chosen: NDArray[np.intp], layers: range
    ) -> NDArray[np.intp]:
        """Load some layers of the ``chosen`` blocks; return the positions that succeeded."""
        staging, deadline = self._copier.staging, self._copier.deadline
        offset = self._starts[layers.start]
        came = [chosen[:0]]
        for batch, rows in staging.batches(len(chosen), self._starts[layers.stop] - offset):
            if deadline.has_passed(wanted.queued_s):
                break
            part = chosen[batch]
            ok = deadline.watch(partial(self._retrieve, wanted, part, rows, offset))
            # Slices stay in pinned memory, whereas a mask would copy the rows out of it.
            for span in _true_spans(ok):
                block_ids = wanted.block_ids[part[span]].tolist()
                wanted.last_copy = self._cache.scatter(rows[span], block_ids, layers.start)
                staging.keep_for(wanted.last_copy)
            came.append(part[ok])
        return np.concatenate(came)

    def _retrieve(
        self, wanted: _Wanted, part: NDArray[np.intp], rows: NDArray[np.uint8], offset: int
    ) -> NDArray[np.bool_]:
        """Retrieve parts, and mark those that belong to the same block as the earlier parts."""
        keys = [wanted.keys[i] for i in part.tolist()]
        result = self._copier.link.call(lambda dpu: dpu.retrieve(keys, rows, offset=offset), None)
        if result is None:
            return np.zeros(len(part), np.bool_)
        if offset == 0:
            wanted.stored_sums[part] = result.checksums
        if self._verifies:
            sums, lengths = wanted.sums[part], np.full(len(part), rows.shape[1], np.int64)
            crc_blocks(rows.ctypes.data + rows.shape[1] * np.arange(len(part)), lengths, sums)
            wanted.sums[part] = sums
        ok: NDArray[np.bool_] = result.ok & (result.checksums == wanted.stored_sums[part])
        return ok


def _true_spans(marks: NDArray[np.bool_]) -> list[slice]:
    """Return the runs of true values."""
    edges = np.flatnonzero(np.diff(marks, prepend=False, append=False))
    return [slice(start, stop) for start, stop in edges.reshape(-1, 2).tolist()]
