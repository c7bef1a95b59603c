"""The study ``connectors``: the ceiling of loads over TCP through each store's vLLM connector.

vLLM's core runs the stand-in with blocks of 2 MiB and no pace. Its cache is the host's memory, so
kvlane and LMCache make a copy that a GPU would make, and Mooncake receives in place. The rates
``here`` include that copy, and the ceilings do not: kvlane's is that of ``ranks``, and LMCache's
leaves the whole engine out. Only kvlane's GIL counts as a thread. The last two favour the peers.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

from kvlane.base.system.processors import thread_times_ns
from kvlane_tools.bench.ceiling.rank import THREADS, busiest_ns, launched_agent
from kvlane_tools.bench.paced.sides import engine_environment
from kvlane_tools.bench.peers.child import Child
from kvlane_tools.bench.peers.interface import PeerFailedError, PeerUnavailableError
from kvlane_tools.bench.peers.servers import LOOPBACK, GroupServer, redis_cache_command
from kvlane_tools.bench.peers.tiers import Tier, TierStarter, transfer_config
from kvlane_tools.bench.report import Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress, alternate, best
from kvlane_tools.ports import reserved_port
from tests.studies.ranks.study import measure_case

NAME = "connectors"
_MODULE = "tests.studies.peers.children.loading_child"
_BLOCK_TOKENS, _CAPACITY_BYTES, _LOADS = 32, 2 << 30, 2
_KVLANE = "kvlane"


def _kvlane(starter: TierStarter) -> Tier:
    agent = starter.undo.enter_context(launched_agent("tcp", _CAPACITY_BYTES // 4))
    settings = {"target": agent.control, "weights_version": "stand-in", "compute_if_faster": False}
    settings["driver"] = {"transports": "tcp", "spin_us": 0, "threads": THREADS}
    return Tier(transfer_config("KvlaneConnector", settings, "host_driver.integrations.vllm"))


def _lmcache(starter: TierStarter, *, threads: int) -> Tier:
    """Its default chunks of 256 tokens are twice as fast as those of one block."""
    port = starter.undo.enter_context(reserved_port())
    command = redis_cache_command(_CAPACITY_BYTES, "valkey-server")
    command += ["--bind", LOOPBACK, "--port", str(port), "--io-threads", str(threads)]
    starter.undo.enter_context(closing(GroupServer("valkey", command, {}))).wait_for_port(port)
    adapter = json.dumps({"type": "resp", "host": LOOPBACK, "port": port, "num_workers": THREADS})
    options = f"--l2-adapter={adapter}", "--l2-store-policy=skip_l1", f"--max-workers={THREADS}"
    return replace(starter, block_tokens=256).lmcache(*options)


def _mooncake(starter: TierStarter, **variables: str) -> Tier:
    names = "MC_NUM_TCP_IO_THREADS", "MC_TCP_LANES_PER_PEER", "VLLM_MOONCAKE_LOAD_RECV_THREADS"
    return starter.mooncake(**dict.fromkeys(names, str(THREADS)), **variables)


_SIDES: Mapping[str, Callable[[TierStarter], Tier]] = {
    _KVLANE: _kvlane,
    "LMCache": partial(_lmcache, threads=1),
    "LMCache with Valkey's I/O threads": partial(_lmcache, threads=THREADS),
    "Mooncake": _mooncake,
    "Mooncake with slices of 1 MiB": partial(_mooncake, MC_TCP_SLICE_SIZE=str(1 << 20)),
}


def _descendants(pid: int) -> Iterator[int]:
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError):
            for child in map(int, (task / "children").read_text().split()):
                yield child
                yield from _descendants(child)


def _load(engine: Child, *, counts_engine: bool) -> tuple[float, float]:
    pids = {*_descendants(os.getpid())}.difference(() if counts_engine else engine.pids())
    before = {pid: thread_times_ns(pid) for pid in pids}
    nbytes, seconds = engine.call("load", times=_LOADS)
    return nbytes / max(busiest_ns(*each) for each in before.items()), nbytes / seconds / 1e9


def _measure(python: Path, side: str) -> tuple[float, float]:
    """Return the ceiling and the rate here, each in GB/s."""
    try:
        with ExitStack() as undo:
            tier = _SIDES[side](TierStarter(python, _CAPACITY_BYTES, _BLOCK_TOKENS, undo))
            environment = engine_environment(tier, LOOPBACK)
            engine = undo.enter_context(closing(Child(_MODULE, environment, python)))
            engine.call("start", connector=tier.connector)
            _, *timed = (_load(engine, counts_engine="Mooncake" in side) for _ in range(4))
    except (PeerUnavailableError, RuntimeError) as error:
        if side == _KVLANE:
            raise
        raise PeerFailedError(side, str(error)) from error
    ceiling, here = map(median, zip(*timed, strict=True))
    return measure_case("tcp")["tcp-load"] if side == _KVLANE else ceiling, here


def run(rounds: int, progress: Progress, python: Path) -> Report:
    """Compare kvlane with each side, and judge it by each peer's best. ``python`` has vLLM."""
    report = Report()
    sides = {side: partial(_measure, python, side) for side in _SIDES}
    measured = alternate(rounds, sides, progress, report, warm_up=False)
    for place, row in enumerate(("connectors-ceiling", "connectors-here")):
        values = {side: [each[place] for each in pairs] for side, pairs in measured.items()}
        ours = values.pop(_KVLANE)
        peers = {side.split()[0] for side in values}
        bests = {best(values, [e for e in values if e.startswith(peer)]) for peer in peers}
        for side, theirs in values.items():
            goal = Goal(2) if side in bests and not place else None
            report.results.append(summarise(row, "GB/s", ours, side, theirs, goal))
    return report
