"""``idle``: the processor use of an agent with 64 idle connections."""

from __future__ import annotations

import time
from contextlib import ExitStack

import host_driver
from kvlane_tools.bench.report import Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.bench.workload import driver_config, start_agent

NAME = "idle"
CONNECTIONS = 64
SECONDS = 10.0
GOAL = Goal(0.01, Better.LOWER)


def cpu_seconds(pid: int) -> float:
    """Processor time of all threads of a process so far, user and system."""
    return time.clock_gettime(~pid << 3 | 2)  # as clock_getcpuclockid(3) makes it


def run(
    rounds: int,
    progress: Progress,
    link: str,
    connections: int = CONNECTIONS,
    seconds: float = SECONDS,
) -> Report:
    """Run the benchmark."""
    shares = []
    with ExitStack() as undo:
        agent = start_agent(link, 1024, 4096)
        undo.callback(agent.close)
        for _ in range(connections):
            config = driver_config(link, 1)
            undo.enter_context(host_driver.connect_sync(agent.control, config=config))
        for number in range(rounds):
            progress(f"round {number + 1} of {rounds}")
            before, start = cpu_seconds(agent.pid), time.monotonic()
            time.sleep(seconds)
            spent_s = cpu_seconds(agent.pid) - before
            shares.append(spent_s / (time.monotonic() - start))
    ones = [1.0] * rounds
    return Report([summarise(f"{NAME}-{link}", "cores", shares, "one core", ones, GOAL)])
