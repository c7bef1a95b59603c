"""Loads a step's blocks layer by layer, so that the model can start on the first layers.

The whole step waits for each layer, so loads have a deadline. vLLM recomputes late blocks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.vllm.copier import Copier, CopyThread
from host_driver.integrations.vllm.plan import BlockRun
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
    ready: Callable[[], None]
    due: float
    loads: int


class LayerLoader:
    """Loads each step's blocks in the order of the layers."""

    def __init__(self, copier: Copier, layers: Mapping[str, int], *, verifies: bool) -> None:
        """``layers`` maps names to positions in a block. ``verifies`` turns checksums on."""
        self._copier, self._layers, self._verifies = copier, layers, verifies
        self._num_layers = max(layers.values()) + 1
        (self._cache,) = copier.caches
        self._layer_bytes = self._cache.block_bytes // self._num_layers
        self._news = threading.Condition()
        self._there = self._num_layers
        """Layers that the step may use, counted from the first."""
        self._missing: set[int] = set()
        self._worker = CopyThread("kvlane-layers", self._load)

    def begin(self, runs: Iterable[BlockRun], ready: Callable[[], None]) -> None:
        """Queue a step's loads, which start when ``ready`` returns."""
        listed = list(runs)
        due = self._copier.clock_s() + self._copier.deadline_s
        keys = self._copier.keys(name for run in listed for name in run.names)
        block_ids = np.array([each for run in listed for each in run.block_ids], np.int64)
        sums = np.zeros((2, len(keys)), np.uint32)
        wanted = _Wanted(keys, block_ids, sums[0], sums[1], ready, due, len(listed))
        with self._news:
            self._there = 0
        self._worker.put(wanted)

    def wait_for_layer(self, name: str) -> None:
        """Wait until this layer of every block has arrived or failed."""
        # A layer without a KV cache does not wait.
        self._wait_for(self._layers.get(name, -1))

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
        if self._there <= layer:
            with self._news:
                self._news.wait_for(lambda: self._there > layer)

    def _load(self, wanted: _Wanted) -> None:
        begun, there = self._copier.clock_s(), np.zeros(0, np.intp)
        try:
            wanted.ready()
            there = self._fetch(wanted)
        finally:
            missing = np.delete(wanted.block_ids, there).tolist()
            self._tell(self._num_layers, missing)
            nbytes = len(there) * self._cache.block_bytes
            self._copier.count_loads(wanted.loads, len(there), len(missing), nbytes, begun)

    def _fetch(self, wanted: _Wanted) -> NDArray[np.intp]:
        """Load all layers, and return the positions of the complete blocks."""
        there = np.arange(len(wanted.keys))
        at_once = max(1, LEAST_BYTES // (self._layer_bytes * len(there)))
        if self._copier.link.pipeline:  # the agent would decode the whole block for each part
            at_once = self._num_layers
        for first in range(0, self._num_layers, at_once):
            count = min(at_once, self._num_layers - first)
            there = self._fetch_layers(wanted, there, first, count)
            if first + count < self._num_layers:
                self._tell(first + count)
        if self._verifies:
            there = there[wanted.sums[there] == wanted.stored_sums[there]]
        return there

    def _fetch_layers(
        self, wanted: _Wanted, chosen: NDArray[np.intp], first: int, count: int
    ) -> NDArray[np.intp]:
        """Load ``count`` layers of the ``chosen`` blocks; return the positions that succeeded."""
        nbytes = count * self._layer_bytes
        staging = self._copier.staging.reshape(-1)
        at_once = len(staging) // nbytes
        came = [chosen[:0]]
        for start in range(0, len(chosen), at_once):
            if self._copier.clock_s() > wanted.due:
                break
            part = chosen[start : start + at_once]
            rows = staging[: len(part) * nbytes].reshape(len(part), nbytes)
            ok = self._retrieve(wanted, part, rows, first)
            block_ids = wanted.block_ids[part[ok]].tolist()
            self._cache.scatter(rows[ok], block_ids, first)
            came.append(part[ok])
        return np.concatenate(came)

    def _retrieve(
        self, wanted: _Wanted, part: NDArray[np.intp], rows: NDArray[np.uint8], first: int
    ) -> NDArray[np.bool_]:
        """Retrieve parts, and mark those that belong to the same block as the earlier parts."""
        keys, offset = [wanted.keys[i] for i in part], first * self._layer_bytes
        result = self._copier.link.call(lambda dpu: dpu.retrieve(keys, rows, offset=offset), None)
        if result is None:
            return np.zeros(len(part), np.bool_)
        if first == 0:
            wanted.stored_sums[part] = result.checksums
        if self._verifies:
            sums, lengths = wanted.sums[part], np.full(len(part), rows.shape[1], np.int64)
            crc_blocks(rows.ctypes.data + rows.shape[1] * np.arange(len(part)), lengths, sums)
            wanted.sums[part] = sums
        ok: NDArray[np.bool_] = result.ok & (result.checksums == wanted.stored_sums[part])
        return ok

    def _tell(self, there: int, missing: Iterable[int] = ()) -> None:
        with self._news:
            self._missing.update(missing)
            self._there = there
            self._news.notify_all()
