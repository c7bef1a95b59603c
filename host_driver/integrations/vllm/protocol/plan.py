"""The plan that the scheduler sends to all workers in each step."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from host_driver.integrations.sent_transfer import SaveTerms

Rank = tuple[int, int]
"""A worker's pipeline stage, and its place among the workers of that stage."""


class Turn(NamedTuple):
    """A rank's place among those that hold the same shard."""

    place: int
    ranks: int


class Lack(NamedTuple):
    """The blocks of one group that an admitted request must load or compute."""

    group: int
    names: list[bytes]


@dataclass(slots=True)
class BlockRun:
    """Blocks of one request and one group."""

    request_id: str
    names: list[bytes]
    """The blocks' rank-independent names, from which each rank derives its keys."""
    block_ids: list[int]
    """The blocks' positions in vLLM's cache."""
    group: int = 0
    ticket: int = 0
    """The number by which each worker reports the end of a save."""
    positions: list[int] = field(default_factory=list)
    """For a save, the position of each block's first token."""
    terms: SaveTerms = field(default_factory=SaveTerms)


@dataclass(slots=True)
class StepPlan:
    """The work that a step begins."""

    loads: list[BlockRun] = field(default_factory=list)
    """A request's runs are adjacent."""
    has_unused_blocks: bool = False
    """Whether no queued work reads or writes the loads' blocks, so that they need not wait."""
    saves: list[BlockRun] = field(default_factory=list)
    lacks: list[Lack] = field(default_factory=list)
    saved_tokens: int = 0
    """Each worker's part of the tokens that have been loaded since the last plan."""
    reset: int = 0
    """If not 0, the number under which each worker reports its weights."""
    turns: list[dict[Rank, Turn]] = field(default_factory=list)
    """For each group, the ranks that store the saves."""
    aborted: list[str] = field(default_factory=list)
    """The requests that have left while they loaded."""


@dataclass(frozen=True, slots=True)
class WeightsReport:
    """One worker's answer to a plan's ``reset``."""

    reset: int
    rank: Rank
    checksum: bytes
    """Empty for the weights of the engine's start."""
