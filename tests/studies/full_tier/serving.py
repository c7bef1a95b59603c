"""Serves prompts from an agent as an engine with a cache of its own does.

Only the ends of a block are written and checked, so the client takes little processor time.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

import host_driver
from kvlane.errors import KvlaneError
from kvlane.limits import KEY_BYTES
from kvlane_tools.bench.workload import bench_keys, random_bytes
from kvlane_tools.replay.runner import ReplayOptions
from tests.studies.full_tier.agent import PATIENT_DRIVER
from tests.studies.full_tier.prompts import Prompt

_CALLERS = 4
_LOOKS = 16


@dataclass(slots=True)
class ServedHalf:
    """The counts of one half of the prompts."""

    hit_blocks: int = 0
    stored_blocks: int = 0
    refused_blocks: int = 0
    counters: list[Counter[str]] = field(default_factory=list)
    """The agent's counters at the start, at some times between, and at the end."""

    def growth(self, name: str) -> int:
        """Return the increase of a counter."""
        return self.counters[-1][name] - self.counters[0][name]


class PromptServer:
    """Serves four prompts at once, and those of one conversation in their order."""

    def __init__(
        self,
        prompts: Sequence[Prompt],
        engine_hits: Sequence[int],
        block_bytes: int,
        prompts_per_s: int = 0,
    ) -> None:
        self._gap_s = 1 / prompts_per_s if prompts_per_s else 0
        self._next_at_s = 0.0
        self._prompts = prompts
        self._engine_hits = engine_hits
        self._block_bytes = block_bytes
        self._keys = bench_keys(0, 1 + max(map(max, prompts)))
        self._conversations: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def second_half(self, control: str) -> ServedHalf:
        """Serve all prompts, and return the counts of the second half."""
        self._conversations.clear()
        count = len(self._prompts)
        blocks = ReplayOptions(self._block_bytes).buffer_blocks
        async with await host_driver.connect(control, config=PATIENT_DRIVER) as dpu:
            buffers = dpu.alloc(_CALLERS * blocks * self._block_bytes).reshape(_CALLERS, blocks, -1)
            buffers[:] = random_bytes(self._block_bytes)
            for numbers in iter(range(count // 2)), iter(range(count // 2, count)):
                half = ServedHalf(counters=[await _counters(dpu)])
                await asyncio.gather(*(self._call(dpu, rows, numbers, half) for rows in buffers))
                half.counters.append(await _counters(dpu))
        return half

    async def _call(
        self,
        dpu: host_driver.Dpu,
        rows: NDArray[np.uint8],
        numbers: Iterator[int],
        half: ServedHalf,
    ) -> None:
        for number in numbers:
            if self._gap_s:
                self._next_at_s = max(self._next_at_s + self._gap_s, time.monotonic())
                await asyncio.sleep(self._next_at_s - time.monotonic())
            prompt = self._prompts[number]
            keys = self._keys[prompt]
            own = self._engine_hits[number]
            # The second block names a conversation, since the first is often a shared one.
            async with self._conversations[prompt[:2][-1]]:
                found = await _load(dpu, keys[: await dpu.match(keys)], own, rows)
                await _save(dpu, keys[found:], rows, half)
            half.hit_blocks += max(found, own)
            if number % (len(self._prompts) // 2 // _LOOKS + 1) == 0:
                half.counters.append(await _counters(dpu))


async def _load(
    dpu: host_driver.Dpu, matched: NDArray[np.uint8], own: int, rows: NDArray[np.uint8]
) -> int:
    """Retrieve the blocks behind the engine's own, and return the length of the stored prefix."""
    for first in range(own, len(matched), len(rows)):
        keys = matched[first : first + len(rows)]
        blocks = rows[: len(keys)]
        blocks[:, :KEY_BYTES] = 0
        came = (await dpu.retrieve(keys, blocks)).ok
        differs = (blocks[:, :KEY_BYTES] != keys) | (blocks[:, -KEY_BYTES:] != keys)
        if differs[came].any():
            raise KvlaneError("the agent returned a block with wrong bytes; report this as a bug")
        if not came.all():
            return first + int(came.argmin())
    return len(matched)


async def _save(
    dpu: host_driver.Dpu, missing: NDArray[np.uint8], rows: NDArray[np.uint8], half: ServedHalf
) -> None:
    for first in range(0, len(missing), len(rows)):
        keys = missing[first : first + len(rows)]
        blocks = rows[: len(keys)]
        blocks[:, :KEY_BYTES] = keys
        blocks[:, -KEY_BYTES:] = keys
        stored = await dpu.store(keys, blocks)
        half.stored_blocks += len(keys)
        half.refused_blocks += int((~stored.ok).sum())


async def _counters(dpu: host_driver.Dpu) -> Counter[str]:
    return Counter(dict((await dpu.stats()).device_counters))
