"""Turn a snapshot of the agent into a page of metrics at each scrape."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.base.tier_sizes import REMOTE
from dpu_agent.data import counting
from dpu_agent.data.counting import Depth, TenantWord, latency_row
from dpu_agent.telemetry.metrics.core_counters import CORE_COUNTERS
from dpu_agent.telemetry.metrics.figures import (
    AgentFigures,
    DataFigures,
    NvmeFigures,
    StoreFigures,
    TierBelowFigures,
)
from dpu_agent.telemetry.metrics.page import Page
from dpu_agent.tenants.traffic import traffic_of
from kvlane.base.system.release import installed_release

HBM, MEMORY, NVME = "hbm", "memory", "nvme"

STORE_FIGURES = {
    "blocks": "kvlane_tier_blocks",
    "capacity_blocks": "kvlane_tier_capacity_blocks",
    "bytes": "kvlane_tier_bytes",
    "used_bytes": "kvlane_tier_used_bytes",
    "pinned": "kvlane_tier_pinned_blocks",
    "writing": "kvlane_tier_writing_blocks",
    "stored": "kvlane_tier_stored_blocks_total",
    "already_stored": "kvlane_tier_already_stored_blocks_total",
    "refused": "kvlane_tier_refused_blocks_total",
    "aborted": "kvlane_tier_aborted_blocks_total",
    "deleted": "kvlane_deleted_blocks_total",
    "policy_faults": "kvlane_tier_policy_faults_total",
}
"""The metric of each field of ``StoreStats``, with the tier as its label."""

OWNER_FIGURES = {
    "share_blocks": "kvlane_tenant_share_blocks",
    "share_bytes": "kvlane_tenant_share_bytes",
    "used_bytes": "kvlane_tenant_used_bytes",
    "blocks": "kvlane_tenant_blocks",
    "evicted": "kvlane_tenant_evicted_blocks_total",
}
"""The metrics of the fields of ``ShareFigures``, with its name and the tier as labels."""

TIER_FIGURES: dict[str, tuple[str, ...]] = {
    "promoted": ("kvlane_tier_moved_blocks_total", "promoted"),
    "promoted_bytes": ("kvlane_tier_moved_bytes_total", "promoted"),
    "demoted": ("kvlane_tier_moved_blocks_total", "demoted"),
    "demoted_bytes": ("kvlane_tier_moved_bytes_total", "demoted"),
    "prefetched": ("kvlane_prefetched_blocks_total",),
    "prefetched_bytes": ("kvlane_prefetched_bytes_total",),
    "prefetch_skipped": ("kvlane_prefetch_skipped_blocks_total",),
    "dropped": ("kvlane_dropped_blocks_total",),
    "skipped": ("kvlane_skipped_blocks_total",),
    "no_room": ("kvlane_no_room_blocks_total",),
    "damaged": ("kvlane_damaged_blocks_total",),
    "unread": ("kvlane_unread_blocks_total",),
}
"""The metric of each field of ``TierFigures``, with the labels that follow the tier."""

GUESS_FIGURES: dict[str, tuple[str, ...]] = {
    "open": ("kvlane_prefetch_open_blocks",),
    "useful": ("kvlane_prefetch_blocks_total", "useful"),
    "useful_bytes": ("kvlane_prefetch_bytes_total", "useful"),
    "wasted": ("kvlane_prefetch_blocks_total", "wasted"),
    "wasted_bytes": ("kvlane_prefetch_bytes_total", "wasted"),
}
"""The metrics of the fields of ``Guesses``, with the labels that follow the tier."""

COMPRESSION_FIGURES: dict[str, tuple[str, ...]] = {
    "compressed": ("kvlane_compression_blocks_total", "compressed"),
    "stored_raw": ("kvlane_compression_blocks_total", "raw"),
    "decompressed": ("kvlane_compression_blocks_total", "decompressed"),
    "plain_bytes": ("kvlane_compression_bytes_total", "plain"),
    "stored_bytes": ("kvlane_compression_bytes_total", "stored"),
    "compress_cpu_us": ("kvlane_compression_cpu_seconds_total", "compress"),
    "decompress_cpu_us": ("kvlane_compression_cpu_seconds_total", "decompress"),
}
"""The metric of each field of ``CompressionFigures``, with labels."""

LOG_FIGURES: dict[str, tuple[str, ...]] = {
    "live_bytes": ("kvlane_segment_log_bytes", "live"),
    "dead_bytes": ("kvlane_segment_log_bytes", "dead"),
    "free_bytes": ("kvlane_segment_log_bytes", "free"),
    "user_bytes": ("kvlane_segment_log_appended_bytes_total",),
    "written_bytes": ("kvlane_segment_log_written_bytes_total",),
    "compacted_bytes": ("kvlane_tier_moved_bytes_total", NVME, "compacted"),
    "checksum_failures": ("kvlane_segment_log_errors_total", "checksum"),
    "io_errors": ("kvlane_segment_log_errors_total", "io"),
}
"""The metrics of the fields of ``Usage``, with labels."""

_LOOKUPS = {
    "retrieve": TenantWord.RETRIEVE_KEYS,
    "exist": TenantWord.EXIST_KEYS,
    "match": TenantWord.MATCH_KEYS,
}
_HOST_BYTES = {"stored": TenantWord.STORED_BYTES, "retrieved": TenantWord.RETRIEVED_BYTES}
_WAITING_OPERATIONS = ("STORE", "RETRIEVE", "DELETE")
"""The operations that may wait for a lower tier."""
_BOUNDS = [*(repr(int(bound) / 1e9) for bound in counting.BOUNDS_NS), "+Inf"]


class AgentCollector(Collector):
    """Takes one snapshot at a time; scrapes format and send their pages in parallel."""

    def __init__(self, figures: Callable[[], AgentFigures]) -> None:
        """``figures()`` may be called from any thread."""
        self._figures: Callable[[], AgentFigures] | None = figures
        self._version = installed_release()
        self._gate = threading.Lock()

    def describe(self) -> Iterable[Metric]:
        """The metrics of the core, without values."""
        return Page().metrics()

    def collect(self) -> Iterable[Metric]:
        """All metrics that have values now; none once this is closed."""
        with self._gate:
            figures = self._figures() if self._figures is not None else None
        if figures is None:
            return []
        page = Page(figures.features)
        self._fill(page, figures)
        return page.filled()

    def close(self) -> None:
        """Stop taking snapshots; a snapshot in progress ends before this returns."""
        with self._gate:
            self._figures = None

    def _fill(self, page: Page, figures: AgentFigures) -> None:
        tiers = names_of(figures)
        _add_commands(page, figures.data, tiers)
        _add_tenants(page, figures, tiers)
        _add_memory(page, figures.reached, tiers[Depth.HOT])
        if figures.memory is not None:
            _add_memory(page, figures.memory.store, MEMORY)
            _add_moves(page, figures.memory, MEMORY)
        if figures.nvme is not None:
            _add_nvme(page, figures.nvme)
        for tier, ages in zip(tiers.values(), figures.evicted_ages, strict=False):
            page.add_summary("kvlane_evicted_block_age_seconds", *ages, tier)
        for name, value in figures.data.nic_counters.items():
            page.add("kvlane_nic_events_total", value, name)
        for group in CORE_COUNTERS:
            page.add_group(group, figures.counters)
        for group, values in figures.features.items():
            page.add_group(group, values)
        if ends := figures.certificate_expires:
            page.add("kvlane_certificate_expiry_timestamp_seconds", ends.timestamp())
        page.add("kvlane_build_info", 1, self._version, figures.boot_id.hex(), figures.device)
        page.add("kvlane_uptime_seconds", figures.uptime_ns / 1e9)
        page.add("kvlane_sessions", figures.sessions)
        for labels, sessions in figures.transports.items():
            page.add("kvlane_namespace_sessions", sessions, *labels)
        for labels, calls in figures.step_calls.items():
            page.add("kvlane_step_calls_total", calls, *labels)
        for step, spent_ns in figures.step_ns.items():
            page.add("kvlane_step_seconds_total", spent_ns / 1e9, step)
        page.add("kvlane_draining", int(figures.draining))
        for name in REMEDIES:
            page.add("kvlane_condition", int(name in figures.conditions), name)
        for name in figures.conditions:
            page.add("kvlane_condition_info", 1, name, REMEDIES[name])
        for name, count in figures.refused_commands.items():
            page.add("kvlane_tenant_refused_commands_total", count, name)


def names_of(figures: AgentFigures) -> dict[Depth, str]:
    """Return the names of the agent's tiers, from the top."""
    names = {Depth.HOT: MEMORY}
    if figures.memory is not None:
        names = {Depth.HOT: HBM, Depth.WARM: MEMORY}
    if figures.nvme is not None:
        names[Depth.COLD] = NVME
    return names


def _add_commands(page: Page, data: DataFigures, tiers: Mapping[Depth, str]) -> None:
    for operation in counting.OPERATIONS:
        name = operation.name.lower()
        page.add("kvlane_commands_total", data.commands.get(operation.name, 0), name)
        for depth, tier in tiers.items():
            if depth == Depth.HOT or operation.name in _WAITING_OPERATIONS:
                row = data.latencies[latency_row(operation, depth)].tolist()
                _add_latency(page, row, name, tier)
    page.add("kvlane_commands_in_flight", data.in_flight)
    page.add("kvlane_commands_unread", data.unread)
    for lane, busy_ns in enumerate(data.busy_ns):
        page.add("kvlane_lane_busy_seconds_total", busy_ns / 1e9, str(lane))


def _add_latency(page: Page, row: list[int], operation: str, tier: str) -> None:
    buckets = list(zip(_BOUNDS, accumulate(row[: counting.LATENCY_CLASSES]), strict=True))
    seconds = row[counting.SUM_NS] / 1e9
    page.add_histogram("kvlane_command_latency_seconds", buckets, seconds, operation, tier)
    count, jitter = row[counting.JITTERS], row[counting.JITTER_SUM_NS] / 1e9
    page.add_summary("kvlane_command_jitter_seconds", count, jitter, operation, tier)


def _add_tenants(page: Page, figures: AgentFigures, tiers: Mapping[Depth, str]) -> None:
    numbers: dict[str, list[int]] = {}
    for number, namespace in figures.tenants.items():
        numbers.setdefault(namespace, []).append(number)
    for namespace, own in numbers.items():
        rows = figures.data.tenants[own]
        row = rows.sum(axis=0).tolist()
        for operation, first in _LOOKUPS.items():
            found = row[first : first + counting.FOUND_WORDS]
            if figures.is_member and first in counting.ELSEWHERE:
                elsewhere, labels = row[counting.ELSEWHERE[first]], (namespace, operation, REMOTE)
                page.add("kvlane_lookup_hits_total", elsewhere, *labels)
                page.add("kvlane_lookup_misses_total", found[counting.NOWHERE], *labels)
                found[counting.NOWHERE] += elsewhere
            _add_lookups(page, found, namespace, operation, tiers)
        for direction, word in _HOST_BYTES.items():
            page.add("kvlane_host_bytes_total", row[word], namespace, direction)
        traffic = traffic_of(rows)
        page.add("kvlane_lacked_blocks_total", traffic.keys_lacked, namespace)
        page.add("kvlane_retrieved_blocks_total", traffic.keys_retrieved, namespace)
    for namespace, tokens in figures.saved_tokens.items():
        page.add("kvlane_saved_tokens_total", tokens, namespace)


def _add_lookups(
    page: Page, found: list[int], namespace: str, operation: str, tiers: Mapping[Depth, str]
) -> None:
    """Add hits and misses. A hit in one tier is a miss in all tiers above it."""
    missed = found[counting.NOWHERE]
    for depth, tier in sorted(tiers.items(), reverse=True):
        page.add("kvlane_lookup_hits_total", found[depth], namespace, operation, tier)
        page.add("kvlane_lookup_misses_total", missed, namespace, operation, tier)
        missed += found[depth]


def _add_store(page: Page, store: StoreFigures, tier: str, why_early: str) -> None:
    """``why_early`` is the ``cause`` label of evictions that happen before a slot is needed."""
    for field, name in STORE_FIGURES.items():
        page.add(name, getattr(store.stats, field), tier)
    page.add("kvlane_evicted_blocks_total", store.displaced, tier, "capacity")
    page.add("kvlane_evicted_blocks_total", store.demoted, tier, why_early)
    for owner in store.owners:
        for field, name in OWNER_FIGURES.items():
            page.add(name, getattr(owner, field), owner.name, tier)


def _add_memory(page: Page, store: StoreFigures, tier: str) -> None:
    _add_store(page, store, tier, "demotion")
    stats = store.stats
    page.add("kvlane_tier_capacity_bytes", stats.capacity_bytes, tier)
    page.add("kvlane_tier_gathered_bytes_total", stats.moved_bytes, tier)
    occupied = stats.used_bytes * stats.blocks / max(stats.blocks + stats.writing, 1)
    wasted = max(0.0, 1 - stats.bytes / occupied) if occupied else 0.0
    page.add("kvlane_tier_fragmentation_ratio", wasted, tier)


def _add_fields(
    page: Page, shown: Mapping[str, tuple[str, ...]], figures: object, *first: str
) -> None:
    """Add a record's fields, with ``first`` as leading labels. Microseconds become seconds."""
    for field, (name, *labels) in shown.items():
        value = getattr(figures, field)
        page.add(name, value / 1e6 if field.endswith("_us") else value, *first, *labels)


def _add_moves(page: Page, below: TierBelowFigures, tier: str) -> None:
    """Add the moves between a tier and the one above it."""
    _add_fields(page, TIER_FIGURES, below.moves, tier)
    _add_fields(page, GUESS_FIGURES, below.guesses, tier)


def _add_nvme(page: Page, nvme: NvmeFigures) -> None:
    _add_store(page, nvme.below.store, NVME, "space")
    _add_moves(page, nvme.below, NVME)
    _add_fields(page, COMPRESSION_FIGURES, nvme.compression)
    _add_fields(page, LOG_FIGURES, nvme.log)
    page.add("kvlane_segment_log_failed_directories", len(nvme.log.failed_directories))
    page.add("kvlane_tier_capacity_bytes", nvme.log.capacity_bytes, NVME)
    page.add("kvlane_tier_fragmentation_ratio", nvme.log.fragmentation, NVME)
