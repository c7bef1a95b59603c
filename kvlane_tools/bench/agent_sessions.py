"""Sessions of an AI agent, and their replay against a real agent with and without hints.

The sessions run side by side in the order of their times, without the pauses. So the replay ends
holds and starts prefetches when their time has come, and ``reuse`` sees times that are squeezed.
"""

from __future__ import annotations

import heapq
import json
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import count, pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

import host_driver
from host_driver import Namespace, SyncConversation, SyncDpu
from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane.base.text.saved_files import RecordLines, UnreadableFileError, open_text
from kvlane.errors import (
    ConfigError,
    ConversationUnavailableError,
    OverQuotaError,
    TraceFormatError,
)
from kvlane_tools.bench.workload import PCIE, driver_config

HASH_TOKENS, BLOCK_TOKENS, ROW_BYTES = 64, 256, 16
_FILES_FACTOR, _SEGMENTS = 4, 32
_TOOL_HOLD_S, _TOOL_PREFETCH_S = 300.0, 5.0
"""97 % of the tools of real sessions return within the first time, and half within 9 s."""
_TURN, _RELEASE, _PREFETCH = range(3)


class AgentTurn(NamedTuple):
    """One request."""

    at_s: float
    ends_s: float
    tokens: int
    hashes: NDArray[np.uint32]
    """A number for each 64 tokens of the prompt, which means the same throughout its session."""
    calls_tool: bool


def session_lines(path: Path) -> Iterator[str]:
    """Yield the lines of a trace that has one session on each."""
    try:
        with open_text(path) as text:
            lines = RecordLines(text)
            for line in lines:
                lines.end_record()
                yield line
    except OSError as error:
        raise ConfigError(f"sessions {str(path)!r}: {error.strerror}; name a trace") from None
    except UnreadableFileError as error:
        raise TraceFormatError(f"{path}: {error}") from None


def read_sessions(path: Path) -> list[list[AgentTurn]]:
    """Read the sessions of kv-cache-tester, one on each line, without their subagents."""
    sessions = []
    for number, line in enumerate(session_lines(path), 1):
        try:
            requests = json.loads(line)["requests"] if line.strip() else []
            sessions.append([_turn_of(each) for each in requests if "requests" not in each])
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
            raise TraceFormatError(
                f"{path}, line {number} is no session; each line needs requests with t, in, "
                f"hash_ids and stop"
            ) from None
    if not any(len(session) > 1 for session in sessions):
        raise TraceFormatError(f"{path} has no session of two turns; name a file with some")
    return [session for session in sessions if session]


def _turn_of(request: Any) -> AgentTurn:
    at_s, hashes = float(request["t"]), np.fromiter(request["hash_ids"], np.uint32)
    ends_s = at_s + float(request.get("api_time") or 0)
    return AgentTurn(at_s, ends_s, int(request["in"]), hashes, request.get("stop") == "tool_use")


def synthetic_sessions(sessions: int, turns: int = 24) -> list[list[AgentTurn]]:
    """Invent sessions with the median lengths and pauses of a coding agent."""
    rng, made = np.random.default_rng(1), []
    for _ in range(sessions):
        at_s, tokens, session = rng.uniform(0, 300), int(rng.uniform(20_000, 80_000)), []
        for _ in range(turns):
            hashes, calls_tool = (
                np.arange(tokens // HASH_TOKENS, dtype=np.uint32),
                rng.random() < 0.9,
            )
            session.append(AgentTurn(at_s, at_s + 8, tokens, hashes, calls_tool))
            at_s += 8 + (9 if calls_tool else 210) * rng.lognormal(0, 1.5)
            tokens += int(600 * rng.lognormal(0, 1.2)) + 1
        made.append(session)
    return made


def turn_lengths(sessions: list[list[AgentTurn]], tokens: int) -> list[int]:
    """Return the growth of later turns, up to a sum. First prompts would hide a call's cost."""
    pairs = (pair for session in sessions for pair in pairwise(session))
    grown = [b.tokens - a.tokens for a, b in pairs if b.tokens > a.tokens] or [1]
    lengths = np.resize(np.random.default_rng(1).permutation(grown), tokens)
    ends = np.unique(np.minimum(np.cumsum(lengths), tokens))
    return list(np.diff(ends, prepend=0).tolist())


class Found(NamedTuple):
    """The tokens of a replay's prompts."""

    asked: int
    saved: int
    """The tokens that came from the agent."""
    in_memory: int


class _Writer:
    """One session's conversation."""

    def __init__(self, dpu: SyncDpu, number: int, memory: NDArray[np.uint8]) -> None:
        self._dpu, self._number, self._memory = dpu, number, memory
        self.chat: SyncConversation = dpu.conversation(str(number))
        self._keys: list[bytes] = []
        self.turns = 0

    def take_turn(self, turn: AgentTurn) -> Found:
        """Read the stored prefix as an engine does, and append the rest."""
        dpu, tokens = self._dpu, np.repeat(turn.hashes, HASH_TOKENS)
        tokens = tokens[: len(tokens) - len(tokens) % BLOCK_TOKENS]
        tokens[:1] = self._number
        keys = host_driver.block_chain(dpu.root_key, tokens, BLOCK_TOKENS)
        rows = self._memory[: len(tokens) * ROW_BYTES].reshape(-1, ROW_BYTES)
        before, found = _promoted(dpu), dpu.match(keys)
        came = dpu.retrieve(keys[:found], rows.reshape(-1, BLOCK_TOKENS * ROW_BYTES)[:found]).ok
        found = int(np.logical_and.accumulate(came).sum())
        in_memory = max(found - (_promoted(dpu) - before), 0)
        kept = BLOCK_TOKENS * sum(a == b for a, b in zip(keys[:found], self._keys, strict=False))
        self.chat.rewind(kept)
        try:
            self._append(tokens, rows)
        except OverQuotaError:
            self.chat.hold(0)
            self._append(tokens, rows)
        self._keys, self.turns = keys, self.turns + 1
        return Found(len(tokens), found * BLOCK_TOKENS, in_memory * BLOCK_TOKENS)

    def _append(self, tokens: NDArray[np.uint32], rows: NDArray[np.uint8]) -> None:
        self.chat.append(tokens[self.chat.length :], rows[self.chat.length :])
        self.chat.commit()


def _promoted(dpu: SyncDpu) -> int:
    return int(dpu.stats().device_counters["nvme_promoted"])


def replay(
    sessions: list[list[AgentTurn]], memory_bytes: int, policy: str, *, hints: bool
) -> Found:
    """Replay on an agent with files. With ``hints``, a tool call holds and prefetches."""
    files_bytes = _FILES_FACTOR * memory_bytes
    settings = f"link={PCIE}&capacity={memory_bytes}&store.policy={policy}&nvme.policy={policy}"
    settings += f"&nvme.capacity_bytes={files_bytes}&nvme.segment_bytes={files_bytes // _SEGMENTS}"
    settings += f"&block_bytes={BLOCK_TOKENS * ROW_BYTES}&nvme.prefetch=none&nvme.write_out_ms=0"
    with (
        tempfile.TemporaryDirectory(prefix="kvlane-bench-") as files,
        closing(EmulatedAgent(parse_emulated(f"emulated:?{settings}&nvme={files}"))) as agent,
        host_driver.connect_sync(
            agent.control,
            namespace=Namespace(block_tokens=BLOCK_TOKENS),
            config=driver_config(PCIE, 32),
        ) as dpu,
    ):
        return _play(dpu, sessions, hints)


def _play(dpu: SyncDpu, sessions: list[list[AgentTurn]], hints: bool) -> Found:
    longest = max(len(turn.hashes) for session in sessions for turn in session)
    memory, order = dpu.alloc((longest + 1) * HASH_TOKENS * ROW_BYTES), count()
    writers = [_Writer(dpu, number, memory) for number in range(len(sessions))]
    events = [(its[0].at_s, next(order), _TURN, at, 0) for at, its in enumerate(sessions)]
    heapq.heapify(events)
    sums = np.zeros(3, np.int64)
    while events:
        _, _, kind, at, number = heapq.heappop(events)
        writer, turns = writers[at], sessions[at]
        if number != writer.turns:
            continue  # the session is back already
        if kind != _TURN:
            writer.chat.hold(0) if kind == _RELEASE else writer.chat.prefetch()
            continue
        sums += writer.take_turn(turn := turns[number])
        later = [(each.at_s, _TURN) for each in turns[number + 1 : number + 2]]
        if hints:
            with suppress(OverQuotaError, ConversationUnavailableError):
                writer.chat.hold(86_400 * turn.calls_tool)
        if hints and turn.calls_tool:
            later += (
                (turn.ends_s + _TOOL_HOLD_S, _RELEASE),
                (turn.ends_s + _TOOL_PREFETCH_S, _PREFETCH),
            )
        for at_s, next_kind in later:
            heapq.heappush(events, (at_s, next(order), next_kind, at, number + 1))
    return Found(*sums.tolist())
