"""A batch tenant in its own process, which retrieves as fast as it can while it is told to.

The process reads a number of callers, answers once blocks flow, and floods until the next line.
It then prints its rate. It ends with its standard input.
"""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

import host_driver
from host_driver.emulated import agent_environment
from kvlane.errors import KvlaneError
from kvlane.limits import KEY_BYTES
from kvlane.namespace import Namespace
from kvlane_tools.bench.workload import MIB, bench_keys, driver_config, require_moved

CALL_BLOCKS = 4
MAX_CALLERS = 16
_STOP_TIMEOUT_S = 10


class Flooder:
    """The benchmark's end of such a process."""

    def __init__(self, control: str, link: str, first_key: int, blocks: int = CALL_BLOCKS) -> None:
        """The calls pass through so many blocks, again and again."""
        self._process = subprocess.Popen(
            [
                sys.executable,
                "-P",
                "-m",
                __name__,
                control,
                link,
                str(first_key),
                str(blocks),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            env=agent_environment(),
            start_new_session=True,
        )

    def tell(self, callers: int) -> None:
        """Start a flood with this many calls at once, or stop it with 0."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # `answer` reports it
            self._process.stdin.write(b"%d\n" % callers)

    def answer(self) -> float:
        """Wait until the process has obeyed. After a stop, return the flood's GB/s."""
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise KvlaneError("a flooding tenant has ended; see its error above")
        return float(line)

    def close(self) -> None:
        """End the process."""
        try:
            self._process.communicate(timeout=_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.communicate()


def _say(rate_gbps: float) -> None:
    sys.stdout.write(f"{rate_gbps}\n")
    sys.stdout.flush()


async def _flood(dpu: host_driver.Dpu, keys: NDArray[np.uint8], buffers: NDArray[np.uint8]) -> None:
    stop = asyncio.create_task(asyncio.to_thread(sys.stdin.readline))
    calls = itertools.cycle(keys)
    start_s, moved, rate_gbps = time.perf_counter(), 0, 0.0

    async def call(rows: NDArray[np.uint8]) -> None:
        nonlocal moved, rate_gbps
        while True:
            require_moved((await dpu.retrieve(next(calls), rows)).statuses)
            if stop.done():
                return  # calls that end after the stop have had no rival
            if not moved:
                _say(0)
            moved += rows.nbytes
            rate_gbps = moved / (time.perf_counter() - start_s) / 1e9

    try:
        await asyncio.gather(*map(call, buffers))
    finally:
        if not moved:
            _say(0)  # the benchmark must send the line for which the thread waits
    _say(rate_gbps)


async def _serve(control: str, link: str, first_key: str, blocks: str) -> None:
    config = replace(driver_config(link, MAX_CALLERS), service_class="batch", spin_us=0)
    namespace = Namespace(name=f"flooder-{first_key}")
    async with await host_driver.connect(control, namespace=namespace, config=config) as dpu:
        keys = bench_keys(int(first_key), int(blocks)).reshape(-1, CALL_BLOCKS, KEY_BYTES)
        buffers = dpu.alloc(MAX_CALLERS * CALL_BLOCKS * MIB).reshape(-1, CALL_BLOCKS, MIB)
        for some in keys:
            require_moved((await dpu.store(some, buffers[0])).statuses)
        while line := await asyncio.to_thread(sys.stdin.readline):
            await _flood(dpu, keys, buffers[: int(line)])


if __name__ == "__main__":
    asyncio.run(_serve(*sys.argv[1:]))
