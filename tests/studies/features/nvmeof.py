"""``nvmeof``: the NVMe over Fabrics target beside our own driver over RDMA, and Redis over TCP.

All sides cycle through the same number of values, with as many in flight. Each NVMe Store has a
new key, as our STORE has, and Redis is emptied between passes.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing
from functools import partial

from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane.errors import KvlaneError
from kvlane_tools.bench.peers.interface import turn
from kvlane_tools.bench.report import Goal, Report, summarise, unrivalled
from kvlane_tools.bench.rounds import Measure, Progress, Rounds, alternate, rate_gbps
from kvlane_tools.bench.workload import UDP, emulated_target, random_bytes
from kvlane_tools.nvme_host import Kv, NvmeHost, kv_command
from tests.studies.data_path import transfer
from tests.studies.data_path.idle import cpu_seconds
from tests.studies.peers.redis import RedisStore
from tests.studies.peers.registry import start

NAME = "nvmeof"
LARGE, SMALL = transfer.Size(repeat=8), transfer.Size(block_bytes=4096, repeat=64)
_REDIS, _DRIVER = "redis over TCP", "our driver on udp"
_CPU = "-cpu"
_OF_DRIVER, _OF_REDIS = Goal(0.8), Goal(1)


class _NvmeSide:
    """A host with an agent of its own."""

    def __init__(self, transport: str, size: transfer.Size, undo: ExitStack) -> None:
        target = emulated_target(UDP, size.slots, size.block_bytes)
        options = parse_emulated(f"{target}&nvmeof.listen={transport}://127.0.0.1:0")
        agent = undo.enter_context(closing(EmulatedAgent(options)))
        self.pid = agent.pid
        host = NvmeHost(agent.nvmeof[0], depth=size.depth, buffer_bytes=size.block_bytes)
        self._queue, self._size, self._stored = undo.enter_context(host).io, size, 0
        self._queue.buffers[:] = random_bytes(size.block_bytes)

    def store(self) -> int:
        """Store one turn of new values; return their bytes."""
        self._stored += self._size.turn_blocks
        return self._run(Kv.STORE, range(self._stored - self._size.turn_blocks, self._stored))

    def retrieve(self) -> int:
        """Retrieve the values that were stored last, for one turn; return their bytes."""
        newest = itertools.cycle(range(self._stored - self._size.stored, self._stored))
        return self._run(Kv.RETRIEVE, itertools.islice(newest, self._size.turn_blocks))

    def _run(self, opcode: Kv, numbers: Iterable[int]) -> int:
        queue, nbytes, free = self._queue, self._size.block_bytes, [*range(self._size.depth)]

        def collect() -> None:
            for done in queue.completions():
                if done.status or done.result != nbytes * (opcode == Kv.RETRIEVE):
                    raise KvlaneError(f"a value was not moved: {done}")
                free.append(done.id)

        for number in numbers:
            if not free:
                collect()
            key = number.to_bytes(16, "little")
            queue.submit(kv_command(opcode, key, nbytes, command_id=free.pop()), nbytes)
        while len(free) < self._size.depth:
            collect()
        return self._size.turn_bytes


def _per_processor_second(pid: int, size: transfer.Size, work: Callable[[], object]) -> float:
    """Run one turn; return its GB for a processor second of the server."""
    before_s = cpu_seconds(pid)
    work()
    return size.turn_bytes / (cpu_seconds(pid) - before_s) / 1e9


def _sides(size: transfer.Size, undo: ExitStack, report: Report) -> dict[str, Measure]:
    sides: dict[str, Measure] = {}
    for transport in "rdma", "tcp":
        side = _NvmeSide(transport, size, undo)
        sides[f"store {transport}"] = partial(rate_gbps, side.store)
        sides[f"retrieve {transport}"] = partial(rate_gbps, side.retrieve)
        for way, work in (("store", side.store), ("retrieve", side.retrieve)) * (size is SMALL):
            sides[f"{way} {transport}{_CPU}"] = partial(_per_processor_second, side.pid, size, work)
    if size is LARGE:
        reader, writer = (transfer.open_host(UDP, size, undo) for _ in range(2))
        sides[f"store {_DRIVER}"] = transfer.our_store(writer, size)
        sides[f"retrieve {_DRIVER}"] = transfer.our_retrieve(reader, size)
    if redis := start(_REDIS, lambda: RedisStore(_REDIS, over_tcp=True), undo, report):
        turns = transfer.StoreTurns(redis, size)
        sides[f"store {_REDIS}"] = turn(redis, turns.put_gbps)
        sides[f"retrieve {_REDIS}"] = turn(redis, turns.get_gbps)
        if size is SMALL:
            redis.client.gets_ahead = size.depth
            for way, run_turn in ("store", turns.put_gbps), ("retrieve", turns.get):
                measure = partial(_per_processor_second, redis.pid, size, run_turn)
                sides[f"{way} {_REDIS}{_CPU}"] = turn(redis, measure)
    return sides


def _add_rows(report: Report, values: Rounds, size: transfer.Size, kind: str) -> None:
    """Compare each transport and direction; ``kind`` is empty or ``_CPU``."""
    label, unit = ("", transfer.GBPS) if size is LARGE else ("-4KiB", "commands/s")
    unit = "commands/CPU s" if kind else unit
    for transport, way in itertools.product(("rdma", "tcp"), ("retrieve", "store")):
        is_beside_driver = size is LARGE and transport == "rdma"
        reference, goal = (_DRIVER, _OF_DRIVER) if is_beside_driver else (_REDIS, _OF_REDIS)
        name, ours = f"{NAME}-{way}-{transport}{label}{kind}", values[f"{way} {transport}{kind}"]
        if theirs := values.get(f"{way} {reference}{kind}"):
            has_goal = size is LARGE or kind
            result = summarise(name, unit, ours, reference, theirs, goal if has_goal else None)
        else:
            result = unrivalled(name, unit, ours, reference, goal)
        report.results.append(result)


def run(rounds: int, progress: Progress) -> Report:
    """Run the benchmark."""
    report = Report()
    for size, kinds in (LARGE, ("",)), (SMALL, ("", _CPU)):
        with ExitStack() as undo:
            values = alternate(rounds, _sides(size, undo, report), progress, report)
        scale = 1 if size is LARGE else 1e9 / size.block_bytes
        values = {side: [scale * each for each in its] for side, its in values.items()}
        for kind in kinds:
            _add_rows(report, values, size, kind)
    return report
