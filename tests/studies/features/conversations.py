"""``conversations``: the costs of increments, forks and expiry, and the gain of hints."""

from __future__ import annotations

import itertools
import json
import math
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

import host_driver
from host_driver import Namespace, SyncConversation, SyncDpu
from host_driver.conversations.calls import ConversationCalls
from host_driver.emulated import EmulatedAgent, LaunchedAgent, parse_emulated, spawn_program
from kvlane.capsule import command_nbytes
from kvlane.control.conversations import ListedBlock
from kvlane.errors import KvlaneError
from kvlane_tools.bench import agent_sessions
from kvlane_tools.bench.agent_sessions import AgentTurn
from kvlane_tools.bench.report import BenchResult, Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress, alternate, median_us, rate_gbps
from kvlane_tools.bench.workload import MIB, PCIE, bench_keys, driver_config, require_moved

NAME = "conversations"
_AGENT_PROGRAM = ("-P", "-m", "kvlane_tools.command_line.main", "agent")
_BLOCK_TOKENS, _SNAPSHOT_TOKENS = 16, 256
_SHORT_ROW_BYTES, _TINY_ROW_BYTES = 2048, 16
_MODELS = {"135m": 23_040, "8b": 131_072}
"""The 16-bit rows of SmolLM2-135M and of Llama-3-8B."""
_WRITERS, _FLOODS, _PERCENTILE, _FORKS_TIMED = 3, 10, 99, 50
_STORED_AT_ONCE = 1024
_seeds = itertools.count()


@dataclass(frozen=True, slots=True)
class Sizes:
    """The sizes of a run."""

    tokens: int = 100_000
    moved_bytes: int = 1536 * MIB
    forks: int = 10_000
    conversations: int = 100_000
    flooded_bytes: int = 64 * MIB
    window_s: float = 3.0
    """The time in which RETRIEVEs are measured before an expiry."""
    memories: tuple[int, ...] = (2 * MIB, 4 * MIB, 8 * MIB)
    sessions: int = 48


@contextmanager
def _agent(capacity_bytes: int) -> Iterator[tuple[SyncDpu, int]]:
    """Give a connection to a new agent, and the agent's process."""
    target = parse_emulated(f"emulated:?link={PCIE}&capacity={capacity_bytes}")
    namespace, config = Namespace(block_tokens=_BLOCK_TOKENS), driver_config(PCIE, 32)
    with (
        closing(EmulatedAgent(target)) as agent,
        host_driver.connect_sync(agent.control, namespace=namespace, config=config) as dpu,
    ):
        yield dpu, agent.pid


def _new_tokens(count: int) -> NDArray[np.uint32]:
    return np.random.default_rng(next(_seeds)).integers(1 << 17, size=count, dtype=np.uint32)


def _talk(
    chat: SyncConversation, lengths: list[int], rows: NDArray[np.uint8], *, commits: bool = True
) -> int:
    """Append turns, and commit each or only the last; return the bytes of the rows."""
    tokens, ends = _new_tokens(sum(lengths)), itertools.accumulate(lengths, initial=0)
    for start, end in itertools.pairwise(ends):
        chat.append(tokens[start:end], rows[start:end])
        if commits or end == len(tokens):
            chat.commit()
    return int(rows[: len(tokens)].nbytes)


def _sent(sizes: Sizes, sessions: list[list[AgentTurn]]) -> Iterator[BenchResult]:
    """Count rows, capsules and control messages. Snapshots are added up, and not sent."""
    with _agent(2 * sizes.tokens * _SHORT_ROW_BYTES + 16 * MIB) as (dpu, _):
        session, control_bytes = dpu._switch.needed_session(), [0]
        converse = session.converse

        def counted(method: str, request: Any) -> Any:
            answer = converse(method, request)
            control_bytes[0] += request.ByteSize()
            return answer

        session.converse = counted  # type: ignore[method-assign]
        rows = np.ones((sizes.tokens, _SHORT_ROW_BYTES), np.uint8)
        _talk(dpu.conversation("a"), agent_sessions.turn_lengths(sessions, sizes.tokens), rows)
        stats = dpu.stats()
    capsules = stats.store.stored * command_nbytes(1, 1)
    sent_mb = [(stats.traffic.stored_bytes + capsules + control_bytes[0]) / 1e6]
    snapshots = sum(range(_SNAPSHOT_TOKENS, sizes.tokens + 1, _SNAPSHOT_TOKENS)) * _SHORT_ROW_BYTES
    yield summarise(
        "sent", "MB", sent_mb, "the rows", [rows.nbytes / 1e6], Goal(1.02, Better.LOWER)
    )
    yield summarise("snapshots", "MB", [snapshots / 1e6], "increments", sent_mb)


def _rates(
    sizes: Sizes, sessions: list[list[AgentTurn]], model: str, rounds: int
) -> Iterator[BenchResult]:
    """Both sides move the same turns from and to registered memory."""
    row_bytes, block_bytes = _MODELS[model], _BLOCK_TOKENS * _MODELS[model]
    count = sizes.moved_bytes // block_bytes * _BLOCK_TOKENS
    lengths = agent_sessions.turn_lengths(sessions, count)
    with _agent(sizes.moved_bytes * 9 // 8 + 64 * MIB) as (dpu, _):
        rows = dpu.alloc(count * row_bytes).reshape(count, row_bytes)
        rows[:], blocks, keys = 1, rows.reshape(-1, block_bytes), list[bytes]()

        def store() -> int:
            tokens, keys[:] = _new_tokens(count), []
            for end in itertools.accumulate(lengths):
                parent, done = keys[-1] if keys else dpu.root_key, len(keys)
                new = host_driver.block_chain(
                    parent, tokens[done * _BLOCK_TOKENS : end], _BLOCK_TOKENS
                )
                require_moved(dpu.store(new, blocks[done : done + len(new)]).statuses)
                keys.extend(new)
            return int(rows.nbytes)

        def retrieve() -> int:
            require_moved(dpu.retrieve(keys, blocks).statuses)
            return int(rows.nbytes)

        def plain() -> tuple[float, float, float]:
            rates = (stored := rate_gbps(store)), stored, rate_gbps(retrieve)
            dpu.delete(keys)
            return rates

        def ours() -> tuple[float, float, float]:
            chat = dpu.conversation("a")
            appended = rate_gbps(partial(_talk, chat, lengths, rows, commits=False))
            chat.drop()
            committed = rate_gbps(partial(_talk, chat, lengths, rows))
            rates = appended, committed, rate_gbps(lambda: int(chat.read(into=rows).rows.nbytes))
            if chat.length != count:
                raise KvlaneError("the conversation has lost rows")
            chat.drop()
            return rates

        values = alternate(rounds, {"ours": ours, "plain": plain}, lambda _: None, Report())
    for at, (name, peer) in enumerate(
        (("append", "store"), ("commit", "store"), ("read", "retrieve"))
    ):
        own, theirs = ([each[at] for each in values[side]] for side in ("ours", "plain"))
        yield summarise(f"{name}-{model}", "GB/s", own, peer, theirs, Goal(0.8))


def _forks(sizes: Sizes, rounds: int) -> Iterator[BenchResult]:
    with _agent(64 * MIB) as (dpu, pid):
        names, rows = (
            map(str, itertools.count()),
            np.ones((sizes.tokens, _TINY_ROW_BYTES), np.uint8),
        )
        long, short = dpu.conversation("long"), dpu.conversation("short")
        _talk(long, [sizes.tokens], rows)
        _talk(short, [sizes.tokens // 100], rows)

        def fork_us(chat: SyncConversation) -> float:
            return median_us(lambda: chat.fork(next(names)), _FORKS_TIMED)

        sides = {chat.name: partial(fork_us, chat) for chat in (long, short)}
        values = alternate(rounds, sides, lambda _: None, Report())
        before = _resident_bytes(pid), dpu.stats().conversations["catalogue_bytes"]
        for _ in range(sizes.forks):
            long.fork(next(names))
        after = _resident_bytes(pid), dpu.stats().conversations["catalogue_bytes"]
    goal = Goal(2, Better.LOWER)
    yield summarise(
        "fork", "us", values["long"], "a hundredth of the tokens", values["short"], goal
    )
    grown = max(now - then for now, then in zip(after, before, strict=True)) / sizes.forks
    yield summarise("fork-memory", "bytes", [grown], "1 KiB", [1024], Goal(1, Better.LOWER))


def _resident_bytes(pid: int) -> int:
    """Return a process's own memory, without the blocks, which are shared."""
    fields = dict(
        line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines()
    )
    return 1024 * int(fields["RssAnon"].split()[0])


@contextmanager
def _ageing_agent(capacity_bytes: int) -> Iterator[tuple[SyncDpu, int, Callable[[int], None]]]:
    """Like ``_agent``, with a function that reloads ``conversations.max_age_s``."""
    settings: dict[str, Any] = {"device": {"options": {"link": PCIE}}}
    settings |= {"store": {"capacity_bytes": capacity_bytes}, "control": {"listen": "127.0.0.1:0"}}
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-") as folder:
        (path := Path(folder, "agent.yaml")).write_text(json.dumps(settings))
        spawn = partial(spawn_program, program=_AGENT_PROGRAM)
        with closing(LaunchedAgent(["--ready-json", f"--config={path}"], spawn)) as agent:

            def expire_after(age_s: int) -> None:
                path.write_text(json.dumps(settings | {"conversations": {"max_age_s": age_s}}))
                agent.process.send_signal(signal.SIGHUP)

            try:
                agent.wait_ready()
                namespace, config = Namespace(block_tokens=_BLOCK_TOKENS), driver_config(PCIE, 32)
                with host_driver.connect_sync(
                    agent.control, namespace=namespace, config=config
                ) as dpu:
                    yield dpu, agent.pid, expire_after
            finally:
                agent.kill()


def _make(dpu: SyncDpu, numbers: range) -> list[float]:
    """Make conversations of one block with one call each, and return their times."""
    rows = np.ones((_STORED_AT_ONCE, _BLOCK_TOKENS * _TINY_ROW_BYTES), np.uint8)

    def make(number: int, key: bytes) -> float:
        tokens = np.full(_BLOCK_TOKENS, number, np.uint32).tobytes()
        block = ListedBlock(key, 0, _BLOCK_TOKENS, rows.shape[1], tokens)
        calls = ConversationCalls(dpu._switch, dpu.root_key, f"user-{number}")
        calls.write([block], draft=number, row_bytes=_TINY_ROW_BYTES, commits=True)
        return time.monotonic()

    times: list[float] = []
    with ThreadPoolExecutor(_WRITERS) as threads:
        for first in numbers[::_STORED_AT_ONCE]:
            keys = bench_keys(1 + first, min(_STORED_AT_ONCE, numbers.stop - first))
            require_moved(dpu.store(keys, rows[: len(keys)]).statuses)
            times += threads.map(make, itertools.count(first), map(bytes, keys))
    return times


def _expiry(sizes: Sizes, rounds: int) -> Iterator[BenchResult]:
    """The oldest conversations expire in each round, after a time without expiry."""
    total = sizes.conversations
    with _ageing_agent(total * 8192 + 64 * MIB) as (dpu, pid, expire_after):
        key, block = bench_keys(0, 1), dpu.alloc(64 << 10).reshape(1, -1)
        require_moved(dpu.store(key, block).statuses)
        memories, times = [_resident_bytes(pid)], list[float]()
        for numbers in range(total // 10), range(total // 10, total):
            times += _make(dpu, numbers)
            memories.append(_resident_bytes(pid))

        def timed(span_s: float) -> list[float]:
            spent, until_s = [], time.perf_counter() + span_s
            while (began := time.perf_counter()) < until_s:
                require_moved(dpu.retrieve(key, block).statuses)
                spent.append((time.perf_counter() - began) * 1e6)
            return spent

        before, during = [], []
        for number in range(1, rounds + 1):
            before.append(float(np.percentile(timed(sizes.window_s), _PERCENTILE)))
            gone = total * number // rounds
            expire_after(max(int(time.monotonic() - times[gone - 1]), 1))
            spent = timed(0.1)
            while dpu.stats().store.blocks > total - gone + 1:
                spent += timed(0.5)
            during.append(float(np.percentile(spent, _PERCENTILE)))
            figures = dpu.stats().conversations
            expire_after(0)
            timed(sizes.window_s / 4)
    yield summarise("expiry-p99", "us", during, "before", before, Goal(1.5, Better.LOWER))
    grown = [max(each - memories[0], 4096) / MIB for each in memories[1:]]
    yield summarise(
        "memory", "MiB", grown[1:], "a tenth of them", grown[:1], Goal(10, Better.LOWER)
    )
    gone = total - figures["kept"] - figures["listed_blocks"]
    yield summarise("collected", "conversations", [gone], "all", [total], Goal(1))


def _flood(sizes: Sizes) -> Iterator[BenchResult]:
    block_bytes = _BLOCK_TOKENS * _SHORT_ROW_BYTES
    with _agent(sizes.flooded_bytes) as (dpu, _):
        chat, count = dpu.conversation("held"), sizes.flooded_bytes // 3 // _SHORT_ROW_BYTES
        _talk(chat, [count], np.ones((count, _SHORT_ROW_BYTES), np.uint8))
        chat.hold(600)
        blocks = dpu.alloc(16 * block_bytes).reshape(16, -1)
        for number in range(math.ceil(_FLOODS * sizes.flooded_bytes / blocks.nbytes)):
            require_moved(dpu.store(bench_keys(16 * number, 16), blocks).statuses)
        yield summarise("held", "tokens", [len(chat.read().tokens)], "before", [count], Goal(1))


def _hints(sessions: list[list[AgentTurn]], memory_bytes: int) -> Iterator[BenchResult]:
    replay = partial(agent_sessions.replay, sessions, memory_bytes)
    hinted = replay("lru", hints=True)
    for policy in ("lru", "reuse"):
        plain = replay(policy, hints=False)
        for field in ("saved", "in_memory"):
            ours, theirs = ([max(100 * getattr(e, field) / e.asked, 1e-3)] for e in (hinted, plain))
            name = f"hints-{memory_bytes // 1024}KiB-{field.replace('_', '-')}"
            yield summarise(name, "% of tokens", ours, f"{policy} without hints", theirs)


def run(
    rounds: int, progress: Progress, trace: Path | None = None, sizes: Sizes = Sizes()
) -> Report:
    """Measure with the sessions of ``trace``, or with synthetic ones. Counts take one round."""
    read = agent_sessions.read_sessions
    sessions = read(trace) if trace else agent_sessions.synthetic_sessions(sizes.sessions)
    parts = {
        "increments": _sent(sizes, sessions),
        **{f"rates of {model}": _rates(sizes, sessions, model, rounds) for model in _MODELS},
        "forks": _forks(sizes, rounds),
        "expiry": _expiry(sizes, rounds),
        "flood": _flood(sizes),
        **{f"sessions with {each} bytes": _hints(sessions, each) for each in sizes.memories},
    }
    report = Report()
    for name, results in parts.items():
        progress(name)
        report.results += [replace(each, name=f"{NAME}-{each.name}") for each in results]
    return report
