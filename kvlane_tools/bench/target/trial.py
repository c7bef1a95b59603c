"""One run against an agent. The agent keeps it out of its figures, and removes its blocks."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from operator import attrgetter
from typing import Any

import numpy as np

from dpu_agent.base.report.units import bytes_text
from dpu_agent.base.tenant_names import names_of
from host_driver.control import ControlClient
from kvlane.base.settings.config import parse_endpoint
from kvlane.base.system.machine import machine_facts
from kvlane.base.system.processors import usable_processors
from kvlane.base.system.release import installed_release
from kvlane.control.choices import PLAIN, PSP
from kvlane.control.v1 import bench_pb2 as messages
from kvlane.errors import CapacityError, KvlaneError, TransferError
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane.transport.verbs.routes import link_mbit_per_s
from kvlane.transport.verbs.transports import RDMA, SHM
from kvlane_tools.bench.peers.child import Child, own_child
from kvlane_tools.bench.target import mover
from kvlane_tools.bench.target.results import Limit, Rate, Row, TargetReport, Work, limit_of, use_of
from kvlane_tools.bench.workload import MIB

_STAY, _TO_SSD = messages.BENCH_MOVE_UNSPECIFIED, messages.BENCH_MOVE_TO_SSD
_AWAY = messages.BENCH_MOVE_AWAY
_ROUNDS, _ROUND_S = 5, 0.2
_CALL_BYTES, _CALL_S = 32 * MIB, 0.05
_MOST_BYTES, _MOST_SSD_BYTES = 1024 * MIB, 256 * MIB
"""A round's blocks exceed the processors' caches, and wear the SSDs little."""
_LEAST_BYTES = 64 * MIB
_FULL_PART = 8
"""With the user's consent, the blocks take this part of a full tier."""
_SINGLE_CALLS, _MOST_PROCESSES, _LEAST_GAIN = 1000, 16, 1.1
_SSD_SHARE = 0.8
"""Above this share of the rate from memory, the SSDs are not the limit."""
_TIMEOUT_MS = 60_000


class Trial:
    """Connects at once. ``undo`` ends its processes, and then its benchmark at the agent."""

    def __init__(
        self,
        target: str,
        tenant: str,
        driver: dict[str, Any],
        sizes: Sequence[int],
        undo: ExitStack,
    ) -> None:
        """``driver`` has fields of ``DriverConfig``, and ``sizes`` the bytes of blocks."""
        control = ControlClient(target, tls_directory=driver["tls_directory"])
        self._control, self._undo = undo.enter_context(closing(control)), undo
        agent, stats = control.get_capabilities(), control.stats()
        held = next(undo.enter_context(closing(control.hold_bench(tenant))))
        control.timeout_ms = _TIMEOUT_MS
        self._sizes = sorted({min(each, _longest(agent.max_block_bytes)) for each in sizes})
        self._usual_bytes = min(self._sizes, key=lambda each: abs(each - 2 * MIB))
        undo.callback(self._remove_blocks)
        self._connection: dict[str, Any] = driver | {
            "target": target,
            "namespace": held.namespace,
            "most_call_bytes": max(_CALL_BYTES, *self._sizes),
            "data_path": "" if PSP in agent.features else PLAIN,
        }
        self._own = mover.Mover(**self._connection)
        undo.callback((dpu := self._own.dpu).close)
        self._children: list[Child] = []
        self._threads = ThreadPoolExecutor(_MOST_PROCESSES)
        quotas = [e.gb_per_s for e in stats.tenants if e.name in names_of(held.namespace)]
        self._quota_gb_per_s = min(filter(None, quotas), default=0)
        self._call_bytes = _CALL_BYTES
        self._full_tiers: set[str] = set()
        """Those that the question has named. No block has to leave another."""
        self._from_memory: dict[tuple[int, int], float] = {}
        """The last rate, by size and processes."""
        own_link = link_mbit_per_s(parse_endpoint(target)[0])
        self._wire = None if dpu.transport == SHM or own_link is None else Limit.WIRE
        host = machine_facts() | {"kvlane": installed_release(), "link_mbit_per_s": own_link or 0}
        theirs = json.loads(held.machine)
        theirs |= {"kvlane": stats.kvlane_version, "link_mbit_per_s": held.link_mbit_per_s}
        links = filter(None, (_gb_per_s(each, dpu.transport) for each in (host, theirs)))
        facts = dpu.transport, bool(driver["tls_directory"]), dpu.pipeline, min(links, default=None)
        self.report = TargetReport(host, theirs, *facts)

    def question(self) -> str:
        """Return the question whose yes ``run`` needs, or "" if no block has to leave a tier."""
        state, nbytes = self._step(_AWAY, self._usual_bytes), self._usual_bytes
        full = []
        for tier, room, most_bytes in _tiers_of(state):
            part_bytes = room.capacity_blocks // _FULL_PART * nbytes
            if room.spare_blocks // 2 * nbytes < min(part_bytes, _LEAST_BYTES):
                full.append(f"{bytes_text(min(part_bytes, most_bytes))} of its {tier}")
                self._full_tiers.add(tier)
        cost = f"Each round takes up to {' and '.join(full)}, and pushes cached blocks out"
        return f"The agent is nearly full. {cost}. Go on?" if full else ""

    def run(self, advance: Callable[[str, float], None]) -> None:
        """Fill the report. ``advance`` is told each part as it begins, with the finished share."""
        has_ssd = self._step(_STAY, self._usual_bytes).HasField("ssd")
        parts = [(size, on_ssd) for size in self._sizes for on_ssd in (False, True)[: 1 + has_ssd]]
        advance("how many processes gain", 0)
        many = self._enough_processes()
        for number, (size, on_ssd) in enumerate(parts, 1):
            name = f"{bytes_text(size)} {'on SSD' if on_ssd else 'in memory'}"
            advance(name, number / (len(parts) + 1))
            if (blocks := self._room_blocks(size, on_ssd=on_ssd)) < 1:
                self.report.notes.append(f"The agent had no room for blocks of {name}.")
                continue
            rows = self._latencies(size, blocks, on_ssd=on_ssd)
            for processes in (1, many)[: 1 + (blocks >= many)]:
                for row, rate in zip(rows, self.rates(size, processes, on_ssd), strict=True):
                    row.rates.append(rate)
            self.report.rows += rows

    def _enough_processes(self) -> int:
        """Double the processes while retrieves gain. On a slow link, calls become shorter."""
        size = self._usual_bytes
        blocks = self._room_blocks(size, on_ssd=False)
        single_s = self._latencies(size, blocks, on_ssd=False)[-1].median_us / 1e6
        bytes_per_s = min(size / single_s, 1e9 * self._quota_gb_per_s or math.inf)
        self._call_bytes = min(int(bytes_per_s * _CALL_S), _CALL_BYTES)
        best, processes = 0.0, 1
        while 2 * processes <= min(_MOST_PROCESSES, usable_processors(), blocks):
            best = best or self.rates(size, processes, on_ssd=False)[-1].gb_per_s
            if (rate := self.rates(size, 2 * processes, False)[-1].gb_per_s) < _LEAST_GAIN * best:
                break
            best, processes = rate, 2 * processes
        return max(processes, 2)

    def _room_blocks(self, size: int, *, on_ssd: bool) -> int:
        """Remove the last round's blocks, and return how many the next one may store."""
        counts = []
        for tier, room, most_bytes in _tiers_of(self._step(_AWAY, size))[: 1 + on_ssd]:
            taken = room.capacity_blocks // _FULL_PART if tier in self._full_tiers else 0
            counts.append(min(max(room.spare_blocks // 2, taken), most_bytes // size))
        return min(counts)

    def _latencies(self, size: int, blocks: int, *, on_ssd: bool) -> list[Row]:
        self._own.shape(1, size)
        for _ in ("touching the agent's memory", "timing"):
            self._step(_AWAY, size)
            stores_s = self._own.time_stores(min(blocks, _SINGLE_CALLS), _ROUND_S)
        self._step(_TO_SSD if on_ssd else _STAY, size)
        retrieves_s = self._own.time_retrieves(_ROUND_S)
        if not stores_s:
            raise _filled_up()
        times = {Work.STORE: stores_s, Work.FROM_MEMORY: retrieves_s}
        return [
            Row(size, work, *(1e6 * np.percentile(times_s, [50, 99])).round(1).tolist())
            for work, times_s in ({Work.FROM_SSD: retrieves_s} if on_ssd else times).items()
        ]

    def rates(self, size: int, processes: int, on_ssd: bool) -> list[Rate]:
        """Return the median round of each work. A first round warms up."""
        children, rounds = self._started(processes), list[list[Rate]]()
        share = self._room_blocks(size, on_ssd=on_ssd) // processes
        blocks = max(min(self._call_bytes // size, MAX_KEYS_PER_CAPSULE, share // 2), 1)
        self._call(children, "shape", blocks=blocks, block_bytes=size)
        for number in range(_ROUNDS + 1):
            rates = []
            if not (on_ssd and number):
                if not (calls := self._room_blocks(size, on_ssd=on_ssd) // processes // blocks):
                    raise _filled_up()
                rates.append(self._round(children, Work.STORE, size, calls=calls))
            work = Work.FROM_SSD if on_ssd else Work.FROM_MEMORY
            rates.append(self._round(children, work, size, repeats=not on_ssd))
            rounds.append(rates)
        self._step(_TO_SSD if on_ssd else _STAY, size)
        self.report.verified_bytes += sum(self._call(children, "verify"))
        by_work = zip(*rounds[1:], strict=True)
        return [sorted(each, key=attrgetter("gb_per_s"))[_ROUNDS // 2] for each in by_work]

    def _round(self, children: Sequence[Child], work: Work, size: int, **arguments: Any) -> Rate:
        before = self._step(_TO_SSD if work is Work.FROM_SSD else _STAY, size).work_ns
        method = "store" if work is Work.STORE else "retrieve"
        answers = self._call(children, method, seconds=_ROUND_S, **arguments)
        spans = [mover.Span(*each) for each in answers]
        after = self._step(_STAY, size).work_ns
        seconds = max(each.ended_s for each in spans) - min(each.began_s for each in spans)
        gb_per_s = sum(each.nbytes for each in spans) / 1e9 / seconds
        host_ns = [ns for each in spans for ns in each.work_ns]
        agent_ns = [ns - before.get(thread, 0) for thread, ns in after.items()]
        bounds = {Limit.WIRE: self.report.link_gb_per_s, Limit.QUOTA: self._quota_gb_per_s}
        uses = {
            Limit.HOST: use_of(host_ns, seconds, usable_processors()),
            Limit.AGENT: use_of(agent_ns, seconds, self.report.agent["processors"]),
        } | {part: gb_per_s / bound for part, bound in bounds.items() if bound}
        if work is Work.FROM_MEMORY:
            self._from_memory[size, len(children)] = gb_per_s
        of_memory = self._from_memory.get((size, len(children)), math.inf)
        waits_for_ssd = work is Work.FROM_SSD and gb_per_s < _SSD_SHARE * of_memory
        limit = limit_of(uses, Limit.SSD if waits_for_ssd else self._wire)
        uses = {part: round(use, 2) for part, use in uses.items()}
        return Rate(len(children), round(gb_per_s, 3), uses, limit)

    def _started(self, processes: int) -> list[Child]:
        """Their sessions do not spin, so that their processor time is work."""
        while len(self._children) < processes:
            self._children.append(self._undo.enter_context(closing(own_child(mover.__name__))))
            self._call(self._children[-1:], "", spin_us=0, **self._connection)
        return self._children[:processes]

    def _call(self, children: Sequence[Child], method: str, **arguments: Any) -> list[Any]:
        def call(child: Child) -> Any:
            try:
                result, failure = child.call("run", method=method, arguments=arguments)
            except RuntimeError as error:
                failure = f"a process of the benchmark has failed ({error}); run it again"
            if failure:
                raise TransferError(failure)
            return result

        return list(self._threads.map(call, children))

    def _step(self, move: messages.BenchMove, size: int) -> messages.StepBenchResponse:
        return self._control.step_bench(move, size)

    def _remove_blocks(self) -> None:
        """The agent does that too when this host has left, but maybe after the command's end."""
        with suppress(KvlaneError):
            self._step(_AWAY, self._usual_bytes)


def _tiers_of(state: messages.StepBenchResponse) -> list[tuple[str, messages.TierRoom, int]]:
    """Return each tier's name, its room, and the most bytes of a round."""
    return [("memory", state.memory, _MOST_BYTES), ("SSD tier", state.ssd, _MOST_SSD_BYTES)]


def _filled_up() -> CapacityError:
    return CapacityError("the agent has filled up during the benchmark; run it again")


def _longest(limit_bytes: int) -> int:
    """Return a power of two that leaves room for a pipeline's frame."""
    return 1 << (limit_bytes - 1).bit_length() - 1


def _gb_per_s(machine: Mapping[str, Any], transport: str) -> float:
    """Return the speed of one end's link, or 0. For RDMA, that is its fastest port."""
    if transport != RDMA:
        return 0 if transport == SHM else machine["link_mbit_per_s"] / 8000
    rates = [rate for card in machine["cards"].values() for rate in card["link_speeds"].values()]
    return max((float(rate.split()[0]) / 8 for rate in rates if rate), default=0)
