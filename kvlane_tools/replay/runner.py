"""Runs the requests of a trace against an agent.

Each request retrieves and verifies the longest stored prefix of its blocks, and stores the rest.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import asdict, dataclass
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.client import Dpu
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.errors import ConfigError, TransferError
from kvlane.keys import adopted_key, pack_keys
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE
from kvlane.trace import Request
from kvlane_tools.replay import payload
from kvlane_tools.replay.chat import BLOCK_TOKENS
from kvlane_tools.replay.report import Latency, ReplayResult, Timeline, quantiles_us

BUFFER_BYTES = 16 << 20
"""Payload buffer of each request in flight; a longer request goes in several commands."""

RETRANSMITTED = "retransmitted_packets"
"""The NIC counter of packets sent again."""

_TIER_PREFIXES = ("memory_", "nvme_")
_TIER_GAUGES = (
    "memory_blocks",
    "nvme_blocks",
    "nvme_live_bytes",
    "nvme_dead_bytes",
    "nvme_free_bytes",
    "nvme_persistent_bytes",
    "nvme_persistent_free_bytes",
    "nvme_device_bytes",
    "nvme_failed_directories",
    "nvme_full_disks",
    "nvme_lane_reads_off",
)
"""Figures of the lower tiers that are gauges, not counters."""


@dataclass(frozen=True, slots=True)
class Turn:
    """A request's place in the order."""

    unbounded_hits: int
    """Leading blocks that earlier requests named: the hits of a cache that never evicts."""
    earlier: tuple[asyncio.Event, ...]
    """The ``done`` events of earlier requests that may still be storing this request's blocks."""
    owned: tuple[int, ...]
    """Blocks that this request is the first to name."""
    done: asyncio.Event


class ArrivalOrder:
    """Orders concurrent requests so that they hit exactly what a sequential replay would.

    The first request to name a block owns it until it is done, and later ones wait. Requests
    register in trace order and wait only for earlier ones, so they cannot deadlock.
    """

    def __init__(self) -> None:
        self._named: set[int] = set()
        self._storing: dict[int, asyncio.Event] = {}

    def register(self, block_ids: Sequence[int]) -> Turn:
        """Register the trace's next request; ``release`` its turn when it is done."""
        named, storing = self._named, self._storing
        hits = 0
        while hits < len(block_ids) and block_ids[hits] in named:
            hits += 1
        earlier = dict.fromkeys(storing[block] for block in block_ids if block in storing)
        owned = tuple(dict.fromkeys(block for block in block_ids if block not in named))
        done = asyncio.Event()
        named.update(owned)
        storing.update(dict.fromkeys(owned, done))
        return Turn(hits, tuple(earlier), owned, done)

    def release(self, turn: Turn) -> None:
        """Wake the requests that wait for this one, whether it succeeded or failed."""
        for block in turn.owned:
            del self._storing[block]
        turn.done.set()


@dataclass(frozen=True, slots=True)
class ReplayOptions:
    """How to replay."""

    block_bytes: int = 65536
    """Payload of every block: a multiple of 8 within the agent's limit."""
    concurrency: int = 8
    """Requests in flight."""
    speed: float = 0.0
    """Speed-up of the trace's arrival times; 0 ignores them."""
    block_tokens: int = BLOCK_TOKENS
    """Tokens of a full block of the trace."""

    def __post_init__(self) -> None:
        payload.check_block_bytes(self.block_bytes)
        if self.concurrency < 1:
            raise ConfigError(f"concurrency must be at least 1, not {self.concurrency}")
        if not 0 <= self.speed < math.inf:
            raise ConfigError(f"speed must be 0 or more, not {self.speed}")

    def due_in_s(self, timestamp_ms: float, elapsed_s: float) -> float:
        """Return the seconds until a request is due, or 0 if it is late."""
        return max(0.0, timestamp_ms / 1e3 / self.speed - elapsed_s) if self.speed else 0.0

    @property
    def buffer_blocks(self) -> int:
        """Blocks that one command moves at most."""
        return max(1, min(MAX_KEYS_PER_CAPSULE, BUFFER_BYTES // self.block_bytes))


@dataclass(slots=True)
class _Tally:
    requests: int = 0
    blocks_asked: int = 0
    blocks_hit: int = 0
    blocks_matched: int = 0
    unbounded_hits: int = 0
    earlier_hits: int = 0
    blocks_stored: int = 0
    blocks_refused: int = 0
    bytes_retrieved: int = 0
    verification_errors: int = 0


@dataclass(frozen=True, slots=True)
class _Counters:
    """Counters of the agent and the NICs, read before and after the replay."""

    evicted: int
    retransmitted: int
    tier: Mapping[str, int]

    def tier_since(self, before: _Counters) -> dict[str, int]:
        """Return each counter's increase since ``before``, and each gauge's value."""
        return {
            name: value - (0 if name in _TIER_GAUGES else before.tier.get(name, 0))
            for name, value in self.tier.items()
        }


class Replay:
    """One replay over one driver connection."""

    def __init__(
        self,
        driver: Dpu,
        options: ReplayOptions,
        on_request: Callable[[int], None] | None = None,
    ) -> None:
        """``on_request`` is called after every request with the number done."""
        self._driver = driver
        self._options = options
        self._on_request = on_request
        root = driver.root_key
        self._key_of = cache(lambda block: adopted_key(root, block.to_bytes(8, "little")))
        self._order = ArrivalOrder()
        self._tally = _Tally()
        self._timeline = Timeline(options.block_tokens)
        self._times_ns: dict[str, list[int]] = {"match": [], "retrieve": [], "store": []}
        self.tokens_saved = 0
        """The prompt tokens in the hits so far."""
        self._start_ns = 0
        self._first_ms: float | None = None
        """Time of the first request, which is not 0 in a trace cut from a longer one."""

    async def run(
        self, requests: Iterable[Request], watching: AbstractAsyncContextManager[None] | None = None
    ) -> ReplayResult:
        """Replay all requests inside the context ``watching``. Call this only once.

        Errors of the trace and the driver propagate, and an unexpected key status raises
        ``TransferError``. No command is in flight afterwards.
        """
        options = self._options
        nbytes = options.buffer_blocks * options.block_bytes
        buffers = [self._driver.alloc(nbytes) for _ in range(options.concurrency)]
        try:
            rows = [buffer.reshape(-1, options.block_bytes) for buffer in buffers]
            _compile_kernels(rows[0])
            before = await self._read_counters()
            async with watching or nullcontext():
                self._start_ns = time.perf_counter_ns()
                shared = iter(requests)
                await _all_or_none([self._work(shared, buffer) for buffer in rows])
                seconds = (time.perf_counter_ns() - self._start_ns) / 1e9
            return self._result(before, await self._read_counters(), seconds)
        finally:
            await asyncio.gather(*(self._driver.free(buffer) for buffer in buffers))

    async def _work(self, requests: Iterator[Request], buffer: NDArray[np.uint8]) -> None:
        """Take requests in their order and serve them, one at a time, until none is left."""
        for request in requests:
            # No await between taking a request and registering it: that keeps the order.
            turn = self._order.register(request.block_ids)
            try:
                await self._until_due(request)
                for event in turn.earlier:
                    await event.wait()
                hit = 0
                if request.block_ids:
                    hit = await self._serve(pack_keys(map(self._key_of, request.block_ids)), buffer)
            finally:
                self._order.release(turn)
            self._timeline.add(
                time.perf_counter_ns(), len(request.block_ids), hit, request.input_tokens
            )
            self.tokens_saved += min(hit * self._options.block_tokens, request.input_tokens)
            self._tally.requests += 1
            self._tally.blocks_asked += len(request.block_ids)
            self._tally.unbounded_hits += turn.unbounded_hits
            self._tally.earlier_hits += max(0, hit - turn.unbounded_hits)
            if self._on_request is not None:
                self._on_request(self._tally.requests)

    async def _until_due(self, request: Request) -> None:
        if self._first_ms is None:
            self._first_ms = request.timestamp_ms
        elapsed_s = (time.perf_counter_ns() - self._start_ns) / 1e9
        wait_s = self._options.due_in_s(request.timestamp_ms - self._first_ms, elapsed_s)
        if wait_s > 0:
            await asyncio.sleep(wait_s)

    async def _serve(self, keys: KeyArray, buffer: NDArray[np.uint8]) -> int:
        """Serve one request, and return the length of the prefix that was hit."""
        start_ns = time.perf_counter_ns()
        matched = await self._driver.match(keys)
        self._times_ns["match"].append(time.perf_counter_ns() - start_ns)
        self._tally.blocks_matched += matched
        # Blocks may be evicted after the match; those are missing like any other.
        missing = np.ones(len(keys), np.bool_)
        for first in range(0, matched, len(buffer)):
            chunk = slice(first, min(first + len(buffer), matched))
            missing[chunk] = await self._retrieve(keys[chunk], buffer)
        to_store = keys[missing]
        for first in range(0, len(to_store), len(buffer)):
            await self._store(to_store[first : first + len(buffer)], buffer)
        return int(missing.argmax()) if len(to_store) else len(keys)

    async def _retrieve(self, keys: KeyArray, buffer: NDArray[np.uint8]) -> NDArray[np.bool_]:
        """Retrieve and verify blocks, and return a mask of the missing ones."""
        rows = buffer[: len(keys)]
        # Wipe stale payload, or a transfer that wrote nothing could pass verification.
        rows[:] = 0
        start_ns = time.perf_counter_ns()
        results = await self._driver.retrieve(keys, into=rows)
        self._times_ns["retrieve"].append(time.perf_counter_ns() - start_ns)
        _expect(results.statuses, (KeyStatus.OK, KeyStatus.NOT_FOUND), "retrieve")
        found = results.ok
        whole = found & (results.lengths == self._options.block_bytes)
        if whole.all():
            wrong = payload.verify(rows, keys)
        else:
            wrong = payload.verify(rows[whole], keys[whole]) + int((found & ~whole).sum())
        self._tally.blocks_hit += int(found.sum())
        self._tally.bytes_retrieved += int(results.lengths[found].sum())
        self._tally.verification_errors += wrong
        return ~found

    async def _store(self, keys: KeyArray, buffer: NDArray[np.uint8]) -> None:
        rows = buffer[: len(keys)]
        payload.fill(rows, keys)
        start_ns = time.perf_counter_ns()
        results = await self._driver.store(keys, rows)
        self._times_ns["store"].append(time.perf_counter_ns() - start_ns)
        statuses = results.statuses
        _expect(statuses, (KeyStatus.OK, KeyStatus.EXISTS, KeyStatus.NO_SPACE), "store")
        self._tally.blocks_stored += int((statuses == KeyStatus.OK).sum())
        self._tally.blocks_refused += int((statuses == KeyStatus.NO_SPACE).sum())

    async def _read_counters(self) -> _Counters:
        stats = await self._driver.stats()
        retransmitted = self._driver.counters().get(RETRANSMITTED, 0)
        counters = dict(stats.device_counters)
        retransmitted += counters.get(RETRANSMITTED, 0)
        tier = {name: n for name, n in sorted(counters.items()) if name.startswith(_TIER_PREFIXES)}
        return _Counters(int(stats.store.evicted), int(retransmitted), tier)

    def _result(self, before: _Counters, after: _Counters, seconds: float) -> ReplayResult:
        return ReplayResult(
            **asdict(self._tally),
            blocks_evicted=after.evicted - before.evicted,
            bytes_stored=self._tally.blocks_stored * self._options.block_bytes,
            retransmissions=after.retransmitted - before.retransmitted,
            match=Latency.of(self._times_ns["match"]),
            retrieve=Latency.of(self._times_ns["retrieve"]),
            store=Latency.of(self._times_ns["store"]),
            seconds=seconds,
            tokens=self._timeline.tokens(),
            windows=self._timeline.windows(self._start_ns),
            latency_quantiles_us=quantiles_us(self._times_ns),
            tier_counters=after.tier_since(before),
        )


def _compile_kernels(rows: NDArray[np.uint8]) -> None:
    """Call each payload kernel once, so that compiling is not part of the measured time."""
    for kernel in (payload.fill, payload.verify):
        kernel(rows[:1], np.zeros((1, KEY_BYTES), np.uint8))


def _expect(statuses: NDArray[np.uint8], allowed: Sequence[KeyStatus], command: str) -> None:
    """Raise ``TransferError`` if any status is not ``allowed``."""
    for status in np.unique(statuses):
        if status not in allowed:
            raise TransferError(
                f"{command} ended with {KeyStatus(int(status)).name} for "
                f"{int((statuses == status).sum())} of {len(statuses)} blocks; "
                f"the agent's log says why"
            )


async def _all_or_none(work: Sequence[Coroutine[Any, Any, None]]) -> None:
    """Run coroutines together; when one fails, cancel the others and raise its error."""
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
