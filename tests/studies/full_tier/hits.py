"""``make bench ARGS=hits``: eviction policies on a real, full SSD tier, against an ideal LRU."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import asdict, astuple, dataclass, field
from statistics import mean

from rich.table import Table

from dpu_agent.cache.policy.registry import POLICIES
from kvlane.errors import ConfigError
from kvlane_tools.bench.report import markdown_table
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.bench.workload import TURNOVERS
from kvlane_tools.report.terminal import cell, terminal_columns, terminal_text
from tests.studies.full_tier.agent import TierShape
from tests.studies.full_tier.prompts import Prompt, lru_hits
from tests.studies.full_tier.serving import PromptServer

NAME = "hits"
_FORMATS = {
    "policy": "",
    "hits": ".1%",
    "hits / ideal": ".3f",
    "written / stored": ".2f",
    "readable / capacity": ".3f",
    "dropped": ",",
    "refused": ",",
    "turnovers": ".1f",
}


@dataclass(frozen=True, slots=True)
class HitsSize:
    """The sizes of the caches, and the limit of the rate."""

    block_bytes: int
    memory_blocks: int
    ssd_blocks: int
    engine_blocks: int
    prompts_per_s: int = 0

    def shape(self, policy: str) -> TierShape:
        """Return the agent for a policy of the SSD, or for ``MEMORY/SSD``."""
        of_memory, _, of_ssd = policy.rpartition("/")
        of_memory = of_memory or "lru"
        for name in of_memory, of_ssd:
            if name not in POLICIES:
                known = ", ".join(sorted(POLICIES))
                raise ConfigError(f"unknown policy {name!r}; choose from: {known}")
        settings = (
            f"store.policy={of_memory}",
            f"nvme.policy={of_ssd}",
            f"store.block_bytes={self.block_bytes}",
            "data.workers=1",
            "data.spin_us=0",
        )
        memory_bytes = self.memory_blocks * self.block_bytes
        return TierShape(memory_bytes, self.ssd_blocks * self.block_bytes, settings=settings)


@dataclass(frozen=True, slots=True)
class PolicyHits:
    """One policy's figures. A ratio is None if its divisor is 0."""

    policy: str
    hit_rate: float
    hits_over_ideal: float | None
    written_over_stored: float | None
    readable_over_capacity: float
    dropped_blocks: int
    refused_blocks: int
    turnovers: float
    """The capacities that the tier had taken before the second half."""

    def cells(self) -> list[str]:
        """Return the row as text."""
        pairs = zip(astuple(self), _FORMATS.values(), strict=True)
        return ["-" if value is None else format(value, form) for value, form in pairs]


@dataclass(slots=True)
class HitsTable:
    """The figures of the second half of the prompts."""

    size: HitsSize
    ideal_hit_rate: float
    engine_hit_rate: float
    rows: list[PolicyHits] = field(default_factory=list)

    def as_json(self) -> str:
        """Format as one JSON object."""
        return json.dumps(asdict(self) | {"remarks": self._remarks()})

    def as_text(self) -> str:
        """Format for a terminal."""
        table = Table(*_FORMATS, box=None, pad_edge=False)
        for row in self.rows:
            table.add_row(*map(cell, row.cells()))
        return terminal_text(table, *map(cell, self._remarks()), width=terminal_columns())

    def as_markdown(self) -> str:
        """Format as a Markdown table."""
        table = markdown_table([*_FORMATS], [row.cells() for row in self.rows])
        return "\n".join((table, *self._remarks()))

    def _remarks(self) -> list[str]:
        remarks = [
            f"Hits are prefix hits in the second half of the prompts. An ideal LRU with the bytes "
            f"of both tiers hits {self.ideal_hit_rate:.1%}."
        ]
        if self.size.engine_blocks:
            remarks.append(f"All hits include the engine's own {self.engine_hit_rate:.1%}.")
        if early := [row.policy for row in self.rows if row.turnovers < TURNOVERS]:
            remarks.append(
                f"The tier had fewer than {TURNOVERS} turnovers with {', '.join(early)}; "
                f"raise --passes, or lower --ssd-blocks."
            )
        return remarks


def run(
    prompts: Sequence[Prompt], policies: Sequence[str], size: HitsSize, progress: Progress
) -> HitsTable:
    """Serve the prompts once for each policy, each time from a new agent."""
    shapes = {policy: size.shape(policy) for policy in policies}
    middle = len(prompts) // 2
    asked = sum(map(len, prompts[middle:]))
    engine_hits = lru_hits(prompts, size.engine_blocks)
    # Both LRU caches see every prompt, so the larger one has all that the smaller one has.
    ideal_blocks = max(size.memory_blocks + size.ssd_blocks, size.engine_blocks)
    ideal = sum(lru_hits(prompts, ideal_blocks)[middle:])
    table = HitsTable(size, ideal / asked, sum(engine_hits[middle:]) / asked)
    server = PromptServer(prompts, engine_hits, size.block_bytes, size.prompts_per_s)
    for policy, shape in shapes.items():
        progress(f"{policy}, {len(prompts):,} prompts")
        with shape.started() as agent:
            half = asyncio.run(server.second_half(agent.control))
        written_blocks = half.growth("nvme_written_bytes") / size.block_bytes
        readable_blocks = mean(each["nvme_blocks"] for each in half.counters)
        row = PolicyHits(
            policy,
            hit_rate=half.hit_blocks / asked,
            hits_over_ideal=half.hit_blocks / ideal if ideal else None,
            written_over_stored=written_blocks / half.stored_blocks if half.stored_blocks else None,
            readable_over_capacity=readable_blocks / size.ssd_blocks,
            dropped_blocks=half.growth("nvme_dropped"),
            refused_blocks=half.refused_blocks,
            turnovers=half.counters[0]["nvme_demoted"] / size.ssd_blocks,
        )
        table.rows.append(row)
    return table
