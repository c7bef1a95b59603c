"""A flood of STOREs through the driver, of which a quarter is read once."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

import host_driver
from kvlane_tools.bench.workload import (
    REREAD_AFTER_TIERS,
    REREAD_EVERY,
    TURNOVERS,
    bench_keys,
    random_bytes,
    require_moved,
)
from tests.studies.full_tier.agent import PATIENT_DRIVER, TierShape

_CALLERS = 8
_FIRST_KEY = 1 << 48
_LOOKS = 7
"""Looks at the readable bytes in a round. A prime does not keep step with the segments."""


@dataclass(slots=True)
class FloodRound:
    """The figures of one round."""

    gb_per_s: float = 0
    waits_ms: list[float] = field(default_factory=list)
    readable_bytes: list[int] = field(default_factory=list)
    dropped_blocks: int = 0


class StoreFlood:
    """Stores new blocks in an agent. Each command has one block of each given length."""

    def __init__(self, control: str, shape: TierShape, lengths_bytes: Sequence[int]) -> None:
        self._control = control
        self._lengths_bytes = lengths_bytes
        self._memory_commands = shape.memory_bytes // sum(lengths_bytes)
        self._tier_commands = shape.tier_bytes // sum(lengths_bytes)
        self._lag_commands = int(REREAD_AFTER_TIERS * self._tier_commands)
        self._sent_commands = 0

    def turn_over(self) -> None:
        """Fill the memory, and the tier three times."""
        asyncio.run(self._send(self._memory_commands + TURNOVERS * self._tier_commands))

    def fresh_round(self) -> FloodRound:
        """Measure an empty tier. Its reads come sooner, so that it has as many as a full one."""
        self._lag_commands = 2 * self._memory_commands
        asyncio.run(self._send(self._lag_commands))
        return self.round()

    def round(self) -> FloodRound:
        """Store half the tier's capacity."""
        # An idle agent makes room ahead. The first STOREs use that up, and are not measured.
        lead_in = self._memory_commands + self._tier_commands // 16
        return asyncio.run(self._send(self._tier_commands // 2, lead_in))

    async def _send(self, commands: int, lead_in: int = 0) -> FloodRound:
        command_bytes = sum(self._lengths_bytes)
        async with await host_driver.connect(self._control, config=PATIENT_DRIVER) as dpu:
            buffers = dpu.alloc(_CALLERS * command_bytes).reshape(_CALLERS, -1)
            buffers[:] = random_bytes(command_bytes)
            await self._measure(dpu, buffers, lead_in)
            return await self._measure(dpu, buffers, commands)

    async def _measure(
        self, dpu: host_driver.Dpu, buffers: NDArray[np.uint8], commands: int
    ) -> FloodRound:
        found = FloodRound()
        numbers = iter(range(self._sent_commands, self._sent_commands + commands))
        self._sent_commands += commands
        dropped_before = await _counter(dpu, "nvme_dropped")
        began_s = time.perf_counter()
        await asyncio.gather(*(self._call(dpu, each, numbers, found) for each in buffers))
        found.gb_per_s = commands * buffers[0].nbytes / (time.perf_counter() - began_s) / 1e9
        found.dropped_blocks = await _counter(dpu, "nvme_dropped") - dropped_before
        return found

    async def _call(
        self,
        dpu: host_driver.Dpu,
        buffer: NDArray[np.uint8],
        numbers: Iterator[int],
        found: FloodRound,
    ) -> None:
        blocks = np.split(buffer, np.cumsum(self._lengths_bytes)[:-1])
        look_every = max(self._tier_commands // 2 // _LOOKS, 1)
        for number in numbers:
            keys = self._keys(number)
            began_s = time.perf_counter()
            require_moved((await dpu.store(keys, blocks)).statuses)
            found.waits_ms.append(1e3 * (time.perf_counter() - began_s))
            if number % REREAD_EVERY == 0 and number >= self._lag_commands:
                await dpu.retrieve(self._keys(number - self._lag_commands), blocks)
            if number % look_every == 0:
                found.readable_bytes.append(await _counter(dpu, "nvme_live_bytes"))

    def _keys(self, number: int) -> NDArray[np.uint8]:
        count = len(self._lengths_bytes)
        return bench_keys(_FIRST_KEY + number * count, count)


async def _counter(dpu: host_driver.Dpu, name: str) -> int:
    return int((await dpu.stats()).device_counters[name])
