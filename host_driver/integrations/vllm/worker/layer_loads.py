"""Loads a step's blocks layer by layer, so that the model can start on the first layers.

The whole step waits for each layer, so a load without progress is given up. vLLM recomputes its
blocks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.mover.jobs import Batch, Job, Wait
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.protocol.plan import BlockRun
from host_driver.integrations.vllm.worker.staged_cache import Buffer, StagedCache
from host_driver.regions.block_kernels import crc_blocks
from host_driver.results import RetrieveResult
from kvlane.capsule import KeyArray

LEAST_BYTES = 1 << 20
"""Smaller layers are retrieved several at a time, or call overhead would dominate."""


class Layers(NamedTuple):
    """The layers of a block, as ``PagedCache`` has them."""

    positions: Mapping[str, int]
    starts: Sequence[int]
    verifies: bool
    """Whether the layers' checksum is compared with their block's."""


class _StepLoad(Job):
    """Loads the blocks of one step; each array has one entry per block."""

    is_load = True

    def __init__(
        self,
        staged: StagedCache,
        runs: list[BlockRun],
        layers: Layers,
        parts: Iterable[range],
        announce: Callable[[range, Wait | None], None],
        report: Callable[[_StepLoad], None],
    ) -> None:
        """``announce`` gets each of the ``parts`` but the last, with the device's copy of it."""
        self._staged = staged
        self._layers = layers
        self._announce = announce
        self._report = report
        self.runs = runs
        self.block_ids = np.array([each for run in runs for each in run.block_ids], np.int64)
        count = len(self.block_ids)
        self.is_whole = np.ones(count, np.bool_)
        self._stored_sums = np.zeros(count, np.uint32)
        """The agent's checksums with the first part. A change means that a block was replaced."""
        self._sums = np.zeros(count, np.uint32)
        """Running checksums of the received parts."""
        self._spans = [
            (part, span) for part in parts for span in staged.spans(0, count, self._bytes_of(part))
        ]
        self.batches = len(self._spans)
        self._settled = 0
        self._keys: KeyArray
        self._buffers: dict[int, Buffer] = {}
        self._last_copy: Wait | None = None

    def open(self, batch: int, slot: int) -> Batch:
        if batch == 0:
            self._keys = self._staged.keys(0, [name for run in self.runs for name in run.names])
        part, span = self._spans[batch]
        self._buffers[slot] = self._staged.take()
        return Batch(self._keys[span], self._rows(batch, slot), self._layers.starts[part.start])

    def settle(self, batch: int, slot: int, result: RetrieveResult) -> bool:
        part, span = self._spans[batch]
        rows, buffer = self._rows(batch, slot), self._buffers[slot]
        if part.start == 0:
            self._stored_sums[span] = result.checksums
        if self._layers.verifies:
            addresses = rows.ctypes.data + rows.shape[1] * np.arange(len(rows))
            crc_blocks(addresses, np.full(len(rows), rows.shape[1], np.int64), self._sums[span])
        self.is_whole[span] &= result.ok & (result.checksums == self._stored_sums[span])
        self.is_whole[span] &= not buffer.is_spoiled
        # Slices stay in pinned memory, whereas a mask would copy the rows out of it.
        for came in _true_spans(self.is_whole[span]):
            block_ids = self.block_ids[span][came].tolist()
            self._last_copy = self._staged.caches[0].scatter(rows[came], block_ids, part.start)
            buffer.copy = self._last_copy
        self._settled += 1
        if span.stop == len(self.block_ids) and self._settled < self.batches:
            self._announce(part, self._last_copy)
        return bool(self.is_whole.any())

    def drain(self) -> None:
        self._staged.wait_for_all()

    def end(self) -> None:
        if self.has_failed or self._settled < self.batches:
            self.is_whole[:] = False
        if self._layers.verifies:
            self.is_whole &= self._sums == self._stored_sums
        self._report(self)

    def _bytes_of(self, part: range) -> int:
        return self._layers.starts[part.stop] - self._layers.starts[part.start]

    def _rows(self, batch: int, slot: int) -> NDArray[np.uint8]:
        part, span = self._spans[batch]
        return self._buffers[slot].rows(span.stop - span.start, self._bytes_of(part))


class LayerLoader:
    """Loads each step's blocks in the order of the layers."""

    def __init__(
        self, mover: Mover, staged: StagedCache, figures: Figures, link: AgentLink, layers: Layers
    ) -> None:
        self._mover = mover
        self._staged = staged
        self._figures = figures
        self._link = link
        self._layers = layers
        self._num_layers = len(layers.starts) - 1
        self._silent = dict(layers.positions)
        """The layers that the model has never waited for. An indexer reads without waiting."""
        self._news = threading.Condition()
        self._copies: list[Wait | None] = [None] * self._num_layers
        """For each layer that has left the network, the device's copy if that may still run."""
        self._missing: set[int] = set()

    def begin(self, runs: Iterable[BlockRun], ready: Wait | None) -> None:
        """Queue a step's loads, which start when ``ready`` returns. Wait for the silent layers."""
        listed = list(runs)
        parts = self._parts(sum(len(run.names) for run in listed))
        load = _StepLoad(self._staged, listed, self._layers, parts, self._announce, self._report)
        with self._news:
            self._copies = []
        self._mover.submit(load, ready)
        if self._silent:
            self._wait_for(max(self._silent.values()))

    def cancel(self, request_id: str) -> None:
        """Nothing to stop: a load ends within its step."""

    def wait_for_layer(self, name: str) -> None:
        """Wait until this layer of every block has arrived or failed."""
        # A layer without a KV cache does not wait.
        if name in self._layers.positions:
            self._silent.pop(name, None)
            self._wait_for(self._layers.positions[name])

    def take_ended(self) -> dict[str, bool]:
        """Return no requests, because none waits outside its step."""
        return {}

    def take_missing(self) -> set[int]:
        """Wait for the last layer, and return the blocks that failed to load."""
        self._wait_for(self._num_layers - 1)
        with self._news:
            missing, self._missing = self._missing, set()
        return missing

    def _wait_for(self, layer: int) -> None:
        if len(self._copies) <= layer:
            with self._news:
                self._news.wait_for(lambda: len(self._copies) > layer)
        if copy := self._copies[layer]:
            copy()

    def _announce(self, part: range, copy: Wait | None) -> None:
        with self._news:
            self._copies += [copy] * len(part)
            self._news.notify_all()

    def _report(self, load: _StepLoad) -> None:
        missing = load.block_ids[~load.is_whole].tolist()
        loaded = len(load.block_ids) - len(missing)
        self._figures.add(
            loads=len(load.runs),
            loaded_blocks=loaded,
            loaded_bytes=loaded * self._layers.starts[-1],
            missing_blocks=len(missing),
            load_seconds=load.seconds,
        )
        with self._news:
            self._missing.update(missing)
            self._copies = [None] * self._num_layers
            self._news.notify_all()

    def _parts(self, num_blocks: int) -> Iterator[range]:
        """Yield the layers that are retrieved together."""
        starts = self._layers.starts
        first = 0
        if not self._link.pipeline:  # the agent would decode the whole block for each part
            for stop in range(1, self._num_layers):
                if (starts[stop] - starts[first]) * num_blocks >= LEAST_BYTES:
                    yield range(first, stop)
                    first = stop
        yield range(first, self._num_layers)


def _true_spans(marks: NDArray[np.bool_]) -> list[slice]:
    """Return the runs of true values."""
    edges = np.flatnonzero(np.diff(marks, prepend=False, append=False))
    return [slice(start, stop) for start, stop in edges.reshape(-1, 2).tolist()]
