"""The requests of a replay, and the memory needed to hold all their blocks."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from pathlib import Path

from kvlane.base.text.saved_files import STANDARD_INPUT, title_of
from kvlane.trace import Request, StoredRequests, TraceReader
from kvlane.trace.reader import BlockTokens
from kvlane_tools.replay.chat import BLOCK_TOKENS, chat_requests

CHAT_REQUESTS = 1000
"""Default number of requests of the synthetic chat."""

AVAILABLE_MEMORY_SHARE = 0.5
"""The share of available memory that a private agent takes at most by default."""


@dataclass(frozen=True)
class Workload:
    """The requests of a trace, or of the synthetic chat."""

    trace: Path | None
    limit: int | None
    seed: int
    time_unit: str | None = None
    """Overrides the time unit of the trace's format."""

    @property
    def title(self) -> str:
        """The workload's name in reports."""
        return title_of(self.trace) if self.trace else "synthetic chat"

    @property
    def total(self) -> int:
        """How many requests there will be."""
        return len(self._read[1]) if self.trace else self.limit or CHAT_REQUESTS

    @cached_property
    def _read(self) -> tuple[TraceReader, StoredRequests]:
        """The reader and its requests, kept because a pipe cannot be read twice."""
        reader = TraceReader(self.trace or STANDARD_INPUT, time_unit=self.time_unit)
        return reader, StoredRequests(islice(reader, self.limit))

    def requests(self) -> Iterator[Request]:
        """Iterate over the requests from the start."""
        return iter(self._read[1]) if self.trace else islice(chat_requests(self.seed), self.total)

    def block_tokens(self, given: int | None) -> BlockTokens:
        """The tokens of a full block: as ``given``, or as the trace says."""
        if self.trace is None:
            return BlockTokens(BLOCK_TOKENS)
        return self._read[0].block_tokens(given, BLOCK_TOKENS)

    def remarks(self) -> list[str]:
        """Remarks on how the trace was read; none for the chat."""
        return self._read[0].remarks() if self.trace else []

    def prompt_blocks(self) -> list[int]:
        """How many blocks each prompt has."""
        return [len(request.block_ids) for request in self.requests()]

    def unique_blocks(self) -> int:
        """Count the distinct blocks, which is the capacity at which nothing is evicted."""
        return len({block for request in self.requests() for block in request.block_ids})


def capacity_bytes(blocks: int, block_bytes: int, available_bytes: int) -> int:
    """Return the bytes for ``blocks`` blocks, limited by available memory, and for at least one."""
    affordable = int(available_bytes * AVAILABLE_MEMORY_SHARE) // block_bytes
    return max(1, min(blocks, affordable)) * block_bytes


def available_memory_bytes() -> int:
    """Return Linux's estimate of the memory that is available without swapping."""
    lines = Path("/proc/meminfo").read_text(encoding="ascii").splitlines()
    facts = dict(line.split(":", 1) for line in lines)
    return int(facts["MemAvailable"].split()[0]) << 10
