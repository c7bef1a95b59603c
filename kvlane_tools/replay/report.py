"""The result of a replay: its figures, as a table and as JSON."""

from __future__ import annotations

import json
from array import array
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace

import numpy as np
from rich.table import Table

from dpu_agent.base.report.run import Run
from dpu_agent.base.report.units import amount_text, bytes_text, ms_text, share_text
from dpu_agent.base.tier_sizes import DRAM, NVME
from kvlane_tools.replay.tier_watch import TierRecord
from kvlane_tools.report.distributions import SHARES
from kvlane_tools.report.terminal import pairs_table
from kvlane_tools.report.words import counted, tier_text

WINDOWS = 60
WHOLE_AGENT = "The whole agent, with all its hosts"
"""The heading of the figures that the agent does not count by namespace."""
_WHOLE_AGENT_KEYS = (
    *("blocks_evicted", "retransmissions", "tier_counters", "tiers.retrieve_us"),
    *("tiers.groups.moved_bytes", "tiers.groups.evicted", "tiers.groups.lost"),
    *("tiers.groups.prefetched", "tiers.groups.prefetch", "tiers.groups.prefetch_bytes"),
)
_SILENT = "The agent's metrics could not be read at the end, so figures by tier are incomplete."
_NOT_APART = (
    "Hits by tier and bytes over time are left out, because the agent's counts differ from this "
    "replay's. Another replay shares the namespace, the agent has too many namespaces to count "
    "each, or --metrics names another agent."
)


@dataclass(frozen=True, slots=True)
class Tokens:
    """Prompt tokens in total, those saved by hits, and percentiles of the rest per request."""

    asked: int = 0
    saved: int = 0
    left_p50: float = 0.0
    left_p90: float = 0.0
    left_p99: float = 0.0


@dataclass(frozen=True, slots=True)
class TimeWindows:
    """Windows of equal length over the time of a replay."""

    end_seconds: Sequence[float] = ()
    blocks_asked: Sequence[int] = ()
    blocks_hit: Sequence[int] = ()


@dataclass(slots=True)
class Timeline:
    """One row for each finished request."""

    block_tokens: int
    ended_ns: array[int] = field(default_factory=lambda: array("q"))
    asked: array[int] = field(default_factory=lambda: array("q"))
    hit: array[int] = field(default_factory=lambda: array("q"))
    prompt_tokens: array[int] = field(default_factory=lambda: array("q"))

    def add(self, ended_ns: int, asked: int, hit: int, prompt_tokens: int) -> None:
        """Record a finished request."""
        self.ended_ns.append(ended_ns)
        self.asked.append(asked)
        self.hit.append(hit)
        self.prompt_tokens.append(prompt_tokens)

    def tokens(self) -> Tokens:
        """Summarise tokens. A prompt's last block may be shorter than the others."""
        if not self.asked:
            return Tokens()
        prompts = np.asarray(self.prompt_tokens, np.int64)
        saved = np.minimum(np.asarray(self.hit, np.int64) * self.block_tokens, prompts)
        p50, p90, p99 = (float(each) for each in np.percentile(prompts - saved, [50, 90, 99]))
        return Tokens(int(prompts.sum()), int(saved.sum()), p50, p90, p99)

    def windows(self, start_ns: int) -> TimeWindows:
        """Sum the blocks in equal windows from ``start_ns`` to the last request."""
        if not self.asked:
            return TimeWindows()
        ended = np.asarray(self.ended_ns, np.int64) - start_ns
        length = int(ended.max()) // WINDOWS + 1
        window = np.clip(ended // length, 0, WINDOWS - 1)
        asked = np.bincount(window, np.asarray(self.asked, np.float64), WINDOWS)
        hit = np.bincount(window, np.asarray(self.hit, np.float64), WINDOWS)
        return TimeWindows(
            end_seconds=[(at + 1) * length / 1e9 for at in range(WINDOWS)],
            blocks_asked=[int(each) for each in asked],
            blocks_hit=[int(each) for each in hit],
        )


def quantiles_us(samples_ns: Mapping[str, Sequence[int]]) -> dict[str, list[float]]:
    """Return the latency quantiles at ``SHARES`` for each kind of command that has samples."""
    return {
        kind: [float(each) for each in np.quantile(np.asarray(times, np.float64) / 1e3, SHARES)]
        for kind, times in samples_ns.items()
        if len(times)
    }


@dataclass(frozen=True, slots=True)
class Latency:
    """Latency of one kind of command, measured by the host; None if there were no commands."""

    commands: int
    p50_us: float | None
    p99_us: float | None

    @classmethod
    def of(cls, samples_ns: Sequence[int]) -> Latency:
        """Summarise latency samples in nanoseconds."""
        if not samples_ns:
            return cls(0, None, None)
        p50, p99 = np.percentile(np.asarray(samples_ns, np.float64) / 1000, [50, 99])
        return cls(len(samples_ns), round(float(p50), 3), round(float(p99), 3))

    def __str__(self) -> str:
        if self.p50_us is None or self.p99_us is None:
            return "none"
        times = f"{ms_text(self.p50_us / 1e3)} / {ms_text(self.p99_us / 1e3)}"
        return f"{times} ({counted(self.commands, 'command')})"


@dataclass(frozen=True, slots=True)
class ReplayResult:
    """Counts, rates and times of one replay."""

    requests: int
    blocks_asked: int
    """Blocks of all prompts together."""
    blocks_hit: int
    """Blocks that the agent returned, right or wrong."""
    unbounded_hits: int
    """Hits of a cache that starts empty and never evicts."""
    blocks_stored: int
    """Blocks that this replay published, not counting those that already existed."""
    blocks_refused: int
    """Blocks not stored because every slot was pinned or being written."""
    blocks_evicted: int
    """Blocks of any session that the agent evicted during the replay."""
    bytes_stored: int
    bytes_retrieved: int
    verification_errors: int
    """Retrieved blocks that differ from the stored ones."""
    retransmissions: int
    """Packets that either NIC sent again while the replay ran."""
    match: Latency
    retrieve: Latency
    store: Latency
    seconds: float
    blocks_matched: int = 0
    """Blocks that MATCH found, including those that were evicted before they were read."""
    earlier_hits: int = 0
    """Hits beyond the unbounded cache's, which need blocks that this replay did not store."""
    tokens: Tokens = field(default_factory=Tokens)
    windows: TimeWindows = field(default_factory=TimeWindows)
    latency_quantiles_us: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """Latency quantiles at ``SHARES``, by kind of command."""
    tier_counters: Mapping[str, int] = field(default_factory=dict)
    """Figures of the agent's lower tiers: each counter's increase and each gauge's last value."""
    tiers: TierRecord = field(default_factory=TierRecord)
    """The agent's tier counts over time; empty if its metrics were not read."""
    tier_blocks: Mapping[str, int] = field(default_factory=dict)
    """How many blocks each tier holds, where that is known."""
    flops_saved: float | None = None
    """Prefill operations saved, for the model of the default profile."""
    remarks: Sequence[str] = ()
    run: Run = field(default_factory=Run)

    @property
    def hit_rate(self) -> float:
        """Share of the blocks asked for that came back; 0 where none was asked for."""
        return self.blocks_hit / self.blocks_asked if self.blocks_asked else 0.0

    @property
    def unbounded_hit_rate(self) -> float:
        """The hit rate of a cache that never evicts, over the same requests."""
        return self.unbounded_hits / self.blocks_asked if self.blocks_asked else 0.0

    @property
    def gigabytes_per_second(self) -> float:
        """Payload in both directions over the time of the whole replay; 1 GB is 10^9 bytes."""
        moved = self.bytes_stored + self.bytes_retrieved
        return moved / self.seconds / 1e9 if self.seconds else 0.0

    @property
    def throughput_text(self) -> str:
        """The rate of the payload in both directions."""
        return f"{bytes_text(self.gigabytes_per_second * 1e9)}/s"

    @property
    def fault(self) -> str | None:
        """The sentence that opens every form of the report if a block was wrong."""
        if not self.verification_errors:
            return None
        retrieved = counted(self.blocks_hit, "retrieved block")
        return f"{self.verification_errors:,} of {retrieved} came back with wrong bytes."

    def explanations(self) -> list[str]:
        """Return the reason for more hits than the unbounded cache has, if there is one."""
        if not self.earlier_hits:
            return []
        return [
            f"The agent had blocks from an earlier or concurrent replay, which account for "
            f"{self.earlier_hits:,} of {counted(self.blocks_hit, 'hit')}. The unbounded cache "
            f"starts empty, so it can hit less."
        ]

    def with_tiers(self, record: TierRecord) -> ReplayResult:
        """Add the agent's counts. Those of the namespace stay only if they are this replay's."""
        hits = sum(map(sum, record.groups.get("hits", {}).values()))
        moved = [record.total("host_bytes", way) for way in ("stored", "retrieved")]
        # The driver reports the missing end of a long prompt late, so the agent may lack some.
        is_own = sum(record.blocks_asked) <= self.blocks_asked and (
            [hits, *moved] == [self.blocks_matched, self.bytes_stored, self.bytes_retrieved]
        )
        remarks = [_SILENT] if record.lacks_end else [] if is_own else [_NOT_APART]
        kept = record if is_own else record.without_namespace()
        return replace(self, tiers=kept, remarks=[*self.remarks, *remarks])

    def to_json(self) -> str:
        """Return the fault, every field and the three rates as one line of JSON."""
        derived = {
            "mode": "real",
            "hit_rate": self.hit_rate,
            "unbounded_hit_rate": self.unbounded_hit_rate,
            "gigabytes_per_second": self.gigabytes_per_second,
            "of_whole_agent": _WHOLE_AGENT_KEYS,
        }
        return json.dumps({"fault": self.fault, **asdict(self), **derived})

    def to_tables(self) -> tuple[Table, Table]:
        """Return the replay's hits, errors and speed, and the figures of the whole agent."""
        unbounded = f"{self.unbounded_hits:,} ({share_text(self.unbounded_hit_rate)})"
        rows = [
            ("requests", f"{self.requests:,}"),
            ("blocks asked for", f"{self.blocks_asked:,}"),
            ("blocks hit", f"{self.blocks_hit:,} ({share_text(self.hit_rate)})"),
            ("an unbounded cache hits", unbounded),
            ("blocks stored", f"{self.blocks_stored:,}"),
            ("blocks refused", f"{self.blocks_refused:,}"),
            ("wrong blocks", f"{self.verification_errors:,}"),
            ("stored", bytes_text(self.bytes_stored)),
            ("retrieved", bytes_text(self.bytes_retrieved)),
            ("time", ms_text(self.seconds * 1e3)),
            ("throughput", self.throughput_text),
            ("match P50 / P99", str(self.match)),
            ("retrieve P50 / P99", str(self.retrieve)),
            ("store P50 / P99", str(self.store)),
            ("prefill tokens saved", f"{self.tokens.saved:,} of {self.tokens.asked:,}"),
        ]
        if self.flops_saved is not None:
            rows.append(("operations saved", amount_text(self.flops_saved, "FLOP")))
        own = pairs_table("This replay", [*rows, *self.run.rows()])
        return own, pairs_table(WHOLE_AGENT, self.agent_rows(), min_width=len(WHOLE_AGENT))

    def agent_rows(self) -> list[tuple[str, str]]:
        """Return the main figures of the whole agent."""
        rows = [
            (f"{tier_text(tier)} holds", counted(blocks, "block"))
            for tier, blocks in self.tier_blocks.items()
        ]
        for tier, prefix in ((DRAM, "memory"), (NVME, "nvme")):
            for way, side in (("demoted", "to"), ("promoted", "from")):
                if (nbytes := self.tier_counters.get(f"{prefix}_{way}_bytes")) is not None:
                    rows.append((f"{way} {side} {tier_text(tier)}", bytes_text(nbytes)))
        return [
            *rows,
            ("blocks evicted from the top tier", f"{self.blocks_evicted:,}"),
            ("packets sent again", f"{self.retransmissions:,}"),
        ]
