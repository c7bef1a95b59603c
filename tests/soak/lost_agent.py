"""``make lost-agent``: a replay while the agent is killed three times, frozen and cut off.

Host and agent have network namespaces of their own, joined by one cable. Needs root.
"""

from __future__ import annotations

import argparse
import itertools
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

import host_driver
from kvlane.limits import DEFAULT_CONTROL_PORT
from kvlane_tools.cluster.replay import BLOCK_BYTES, DEADLINE_MS
from kvlane_tools.replay.payload import fill, verify
from kvlane_tools.replay.workload import Workload
from tests.support.agent_process import AgentProcess
from tests.support.networks.network_namespaces import Host, cable
from tests.support.waiting import wait_until

FAULTS = ("killed", "frozen", "killed", "cut off", "killed")
AWAY_S, CALM_S = 6, 2


class Replay:
    def __init__(self, dpu: host_driver.SyncFallbackDpu) -> None:
        self.dpu, self.counts, self.calls_ms = dpu, Counter(), []
        self._memory = dpu.alloc(4096 * BLOCK_BYTES).reshape(-1, BLOCK_BYTES)

    def serve(self, names: list[int]) -> None:
        keys = np.array(names, np.uint64).repeat(4).view(np.uint8).reshape(-1, 32)
        blocks = self._memory[: len(keys)]
        blocks.fill(0)
        found = self._timed(self.dpu.match, keys)
        came = self._timed(self.dpu.retrieve, keys[:found], blocks[:found]).ok
        if came.any():
            self.counts["wrong"] += verify(blocks[:found][came], keys[:found][came])
        self.counts["hits" if self.dpu.health().uses_agent else "pool hits"] += int(came.sum())
        if found < len(keys):
            fill(blocks[found:], keys[found:])
            self._timed(self.dpu.store, keys[found:], blocks[found:])

    def _timed(self, call: Callable[..., Any], *arguments: object) -> Any:
        begin_s, result = time.monotonic(), call(*arguments)
        self.calls_ms.append(1000 * (time.monotonic() - begin_s))
        return result


def start(place: Host, undo: ExitStack) -> AgentProcess:
    addresses = f"--listen={place.ipv4}:{DEFAULT_CONTROL_PORT}", f"--data-listen={place.ipv4}:0"
    with place.entered():
        options = f"--trust={place.ipv4}/24", f"--block-bytes={BLOCK_BYTES}"
        return undo.enter_context(AgentProcess(*addresses, *options))


def strike(agent: AgentProcess, place: Host, dpu: Any, undo: ExitStack) -> None:
    for fault in FAULTS:
        time.sleep(CALM_S)
        begin_s = time.monotonic()
        if fault == "cut off":
            place.ip("link", "set", place.INTERFACE, "down")
        else:
            agent.process.send_signal(signal.SIGKILL if fault == "killed" else signal.SIGSTOP)
        wait_until(lambda: not dpu.health().uses_agent)
        noticed_s = time.monotonic() - begin_s
        time.sleep(max(0, AWAY_S - noticed_s))
        agent = start(place, undo) if fault == "killed" else agent
        agent.process.send_signal(signal.SIGCONT)
        place.ip("link", "set", place.INTERFACE, "up")
        begin_s = time.monotonic()
        wait_until(lambda: dpu.health().uses_agent, 60)
        print(f"{fault}: noticed in {noticed_s:.2f} s, back in {time.monotonic() - begin_s:.1f} s")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak.lost_agent", description=__doc__)
    parser.add_argument("--trace", type=Path, help="synthetic chat by default")
    requests = [each.block_ids for each in Workload(parser.parse_args().trace, None, 0).requests()]
    config = host_driver.DriverConfig(operation_timeout_ms=DEADLINE_MS)
    with cable() as (host, place), host.entered(), ExitStack() as undo:
        agent = start(place, undo)
        dpu = undo.enter_context(
            host_driver.connect_sync_with_fallback(agent.control, config=config)
        )
        replay = Replay(dpu)
        faults = undo.enter_context(ThreadPoolExecutor(1)).submit(strike, agent, place, dpu, undo)
        for number, names in enumerate(itertools.cycle(filter(None, requests))):
            replay.serve(names)
            if faults.done() and number >= len(requests):
                break
        faults.result()
        health = dpu.health()
    late = sum(each > DEADLINE_MS for each in replay.calls_ms)
    print(f"{health.outages} outages, {health.handed_blocks:,} blocks handed over")
    print(f"{dict(replay.counts)}\n{len(replay.calls_ms):,} calls, {late} late")
    print(f"longest stall / deadline: {max(replay.calls_ms) / DEADLINE_MS:.2f}")
    is_idle = not (replay.counts["hits"] and replay.counts["pool hits"] and health.handed_blocks)
    return int(bool(is_idle or late or replay.counts["wrong"] or health.outages != len(FAULTS)))


if __name__ == "__main__":
    sys.exit(main())
