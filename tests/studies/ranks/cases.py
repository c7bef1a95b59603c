"""The cases of the study ``ranks``. Each runs in a metered process, and prints its rows' GB/s."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from multiprocessing import get_context
from statistics import median

from dpu_agent.config import AgentConfig
from dpu_agent.runtime import process
from kvlane.base.settings.config import load_mapping
from kvlane_tools.bench.ceiling.instruments import SONAME, Meters
from kvlane_tools.bench.ceiling.rank import CALLS, Rank, agent_settings, launched_agent, rates_of
from kvlane_tools.bench.rounds import rate_gbps
from kvlane_tools.bench.workload import MIB

Rows = dict[str, float]
Groups = Sequence[tuple[int, int]]

_PROMPT_BYTES = 512 * MIB
_PLAIN: Groups = [(2 * MIB, _PROMPT_BYTES // (2 * MIB))]
_HYBRID: Groups = [(5 * MIB // 4, 256), *[(5 * MIB // 4, 32)] * 5]
"""One group of full attention, and five whose window is an eighth of the prompt."""
_SHORT_BLOCKS = 1, 8
_ROUNDS, _RANKS, _TOGETHER_S, _TURN_US = 3, 8, 3.0, 5000


def _ceilings(name: str, rank: Rank, agent_pid: int) -> Rows:
    meters, rows = Meters(), {}
    for work in rank.save, rank.load:
        here, *ceilings = rates_of(work, rank.prompt_bytes, meters, agent_pid, _ROUNDS)
        rows[f"{name}-{work.__name__}"] = min(ceilings)
        rows[f"{name}-{work.__name__}-here"] = here
    return rows


@contextmanager
def _connected(transport: str, groups: Groups) -> Iterator[tuple[Rank, int]]:
    with (
        launched_agent(transport, _PROMPT_BYTES) as agent,
        closing(Rank(agent.control, groups, transports=transport)) as rank,
    ):
        yield rank, agent.pid


def _one_rank(transport: str, groups: Groups, name: str) -> Rows:
    with _connected(transport, groups) as (rank, agent_pid):
        return _ceilings(name, rank, agent_pid)


def _over_free_nic(name: str, *, verifies: bool) -> Rows:
    """The NIC joins only the ends of one process, so the agent's GIL counts as the engine's."""
    ctypes.c_int.in_dll(ctypes.CDLL(SONAME), "null_skips_blocks").value = 1
    settings = agent_settings(_PROMPT_BYTES) | {"device": {"verbs": "ibverbs"}}
    measured: list[Future[Rows]] = []

    def measure(control: str) -> Rows:
        try:
            driver = {"transports": "rdma", "verbs": "ibverbs", "verify_checksums": verifies}
            with closing(Rank(control, _PLAIN, **driver)) as rank:
                return _ceilings(name, rank, os.getpid())
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    with ThreadPoolExecutor(1) as pool:
        process.run_agent(
            load_mapping(AgentConfig, settings),
            announce=lambda ready: measured.append(pool.submit(measure, ready.control)),
            stop_at_stdin_eof=True,
        )
        return measured[0].result()


def _load_rate(rank: Rank, calls: int = CALLS) -> float:
    def load() -> int:
        for _ in range(calls):
            rank.load()
        return calls * rank.prompt_bytes

    return rate_gbps(load)


def _compute() -> None:
    end_s = time.perf_counter() + _TURN_US / 1e6
    while time.perf_counter() < end_s:
        pass


def _rate_beside(rank: Rank, hold_gil: Callable[[], object]) -> float:
    has_ended = threading.Event()

    def hold_in_turns() -> None:
        while not has_ended.wait(_TURN_US / 1e6):
            hold_gil()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(hold_in_turns)
        try:
            return _load_rate(rank)
        finally:
            has_ended.set()


def _beside_python(name: str) -> Rows:
    """A thread has the GIL half of the time. One that computes also takes half a processor."""
    sleep_with_gil = partial(ctypes.PyDLL(None).usleep, _TURN_US)
    with _connected("shm", _PLAIN) as (rank, _):
        rank.save()
        rank.load()
        rounds = [
            (_load_rate(rank), _rate_beside(rank, _compute), _rate_beside(rank, sleep_with_gil))
            for _ in range(_ROUNDS)
        ]
    names = f"{name}-nothing", f"{name}-computing", f"{name}-sleeping"
    return dict(zip(names, map(median, zip(*rounds, strict=True)), strict=True))


def _short_hits(name: str) -> Rows:
    rows = {}
    for blocks in _SHORT_BLOCKS:
        with _connected("shm", [(2 * MIB, blocks)]) as (rank, _):
            rank.look_every_s /= 20
            rank.save()
            rows[f"{name}-{blocks}x2MiB-here"] = median(_load_rate(rank, 50) for _ in range(5))
    return rows


def _load_together(target: str, transport: str, all_ready: threading.Barrier) -> float:
    with closing(Rank(target, [(2 * MIB, 64)], transports=transport)) as rank:
        rank.save()
        rank.load()
        all_ready.wait()
        began_s, loads = time.monotonic(), 0
        while time.monotonic() < began_s + _TOGETHER_S:
            rank.load()
            loads += 1
        return loads * rank.prompt_bytes / (time.monotonic() - began_s) / 1e9


def _eight_ranks(transport: str, name: str) -> Rows:
    spawn = get_context("spawn")
    with (
        launched_agent(transport, _PROMPT_BYTES) as agent,
        spawn.Manager() as manager,
        ProcessPoolExecutor(_RANKS, spawn) as pool,
    ):
        load = partial(_load_together, agent.control, transport, manager.Barrier(_RANKS, None, 300))
        rates = [each.result() for each in [pool.submit(load) for _ in range(_RANKS)]]
    return {
        f"{name}-here": sum(rates),
        f"{name}-slowest": min(rates),
        f"{name}-fastest": max(rates),
    }


CASES: Mapping[str, Callable[[str], Rows]] = {
    **{
        transport + kind: partial(_one_rank, transport, groups)
        for transport in ("shm", "tcp")
        for kind, groups in {
            "": _PLAIN,
            "-64KiB": [(64 << 10, _PROMPT_BYTES >> 16)],
            "-16MiB": [(16 * MIB, _PROMPT_BYTES // (16 * MIB))],
            "-hybrid": _HYBRID,
        }.items()
    },
    "rdma": partial(_over_free_nic, verifies=False),
    "rdma-verified": partial(_over_free_nic, verifies=True),
    "shm-beside": _beside_python,
    "shm-short": _short_hits,
    "shm-eight": partial(_eight_ranks, "shm"),
    "tcp-eight": partial(_eight_ranks, "tcp"),
}

if __name__ == "__main__":
    json.dump(CASES[sys.argv[1]](sys.argv[1]), sys.stdout)
