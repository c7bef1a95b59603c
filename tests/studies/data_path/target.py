"""The study ``target``: the rates of ``kvlane bench --target`` beside the best of six loops."""

from __future__ import annotations

import os
import time
from collections import deque
from contextlib import ExitStack, closing
from functools import partial
from itertools import product, takewhile
from statistics import median
from typing import Any

import numpy as np

from host_driver import SyncDpu, connect_sync
from host_driver.emulated import LaunchedAgent
from kvlane_tools.bench.report import Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress, alternate
from kvlane_tools.bench.target.trial import Trial
from kvlane_tools.bench.workload import MIB

NAME = "target"
_OURS, _WAYS = "bench", ("store", "retrieve")
_BLOCK_BYTES = {"16KiB": 16 << 10, "2MiB": 2 * MIB}
_CALL_MIB, _IN_FLIGHT = (4, 16, 64), (1, 2)
_MOST_BYTES, _MOST_S, _PASSES = 1024 * MIB, 0.2, 3
_OPTIONS = "--capacity=4GiB", "--listen=127.0.0.1:0", "--ready-json", "--exit-on-stdin-eof"


def _pass(dpu: SyncDpu, way: str, batches: Any, buffers: list[Any]) -> tuple[float, list[Any]]:
    """Return the rate, and the batches that were moved in time."""
    began_s, flying, moved = time.perf_counter(), deque[Any](), list[Any]()
    for keys in takewhile(lambda _: time.perf_counter() < began_s + _MOST_S, batches):
        rows = buffers[len(moved) % len(buffers)]
        moved.append(keys)
        if len(buffers) == 1:
            assert getattr(dpu, way)(keys, rows).ok.all()
            continue
        flying.append(getattr(dpu, f"begin_{way}")(keys, rows))
        assert len(flying) < len(buffers) or flying.popleft().result().ok.all()
    assert all(each.result().ok.all() for each in flying)
    return len(moved) * buffers[0].nbytes / (time.perf_counter() - began_s) / 1e9, moved


def _loop(dpu: SyncDpu, buffers: list[Any]) -> list[float]:
    rates = []
    for _ in range(_PASSES):
        count, blocks = _MOST_BYTES // buffers[0].nbytes, len(buffers[0])
        keys = np.frombuffer(os.urandom(count * blocks * 32), np.uint8).reshape(count, blocks, 32)
        store, stored = _pass(dpu, "store", keys, buffers)
        rates.append((store, _pass(dpu, "retrieve", stored * 9, buffers)[0]))
        dpu.delete(np.concatenate(stored))
    return [*map(median, zip(*rates, strict=True))]


def _best_loops(dpu: SyncDpu, block_bytes: int) -> tuple[list[str], dict[str, Any]]:
    """Choose each way's loop beforehand: the best of the counted rounds would win by noise."""
    memory = dpu.alloc(max(_IN_FLIGHT) * max(_CALL_MIB) * MIB).reshape(-1, block_bytes)
    memory[:] = 1
    loops = {
        f"{count} x {mib} MiB": partial(
            _loop, dpu, np.split(memory[: count * mib * MIB // block_bytes], count)
        )
        for mib, count in product(_CALL_MIB, _IN_FLIGHT)
    }
    rates = {name: loop() for name, loop in loops.items()}
    best = [max(rates, key=lambda name: rates[name][column]) for column in range(len(_WAYS))]
    return best, {name: loops[name] for name in best}


def _rates_of(trial: Trial, block_bytes: int) -> list[float]:
    return [each.gb_per_s for each in trial.rates(block_bytes, 1, on_ssd=False)]


def run(rounds: int, progress: Progress) -> Report:
    """Measure one process on each transport that needs no card."""
    report = Report()
    for transport, (size, block_bytes) in product(("shm", "tcp", "udp"), _BLOCK_BYTES.items()):
        with ExitStack() as undo:
            options = *_OPTIONS, f"--set=device.transports={transport}"
            (agent := undo.enter_context(closing(LaunchedAgent(options)))).wait_ready()
            trial = Trial(agent.control, "", {"tls_directory": ""}, [block_bytes], undo)
            dpu = undo.enter_context(connect_sync(agent.control))
            best, sides = _best_loops(dpu, block_bytes)
            sides[_OURS] = partial(_rates_of, trial, block_bytes)
            values = alternate(rounds, sides, progress, report, warm_up=False)
        for column, (way, loop) in enumerate(zip(_WAYS, best, strict=True)):
            ours, theirs = ([each[column] for each in values[side]] for side in (_OURS, loop))
            name = f"{transport}-{size}-{way}"
            report.results.append(summarise(name, "GB/s", ours, loop, theirs, Goal(0.9)))
    return report
