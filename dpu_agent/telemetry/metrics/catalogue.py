"""The metrics of commands and tiers, which have labels, and the catalogue of all metrics."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

from dpu_agent.base.counters import FigureGroup
from dpu_agent.telemetry.metrics.core_counters import CORE_COUNTERS


class MetricKind(Enum):
    """Kinds of metrics, as Prometheus has them."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"
    SUMMARY = "summary"


@dataclass(frozen=True, slots=True)
class Metric:
    """One metric; its name says the unit."""

    name: str
    kind: MetricKind
    labels: tuple[str, ...]
    meaning: str


_MEANINGS = {
    "Commands": {
        "kvlane_commands_total operation": "commands executed",
        "kvlane_command_latency_seconds operation tier": (
            "time from receiving a command to posting its response; `tier` is the tier that it "
            "waited for, else the top tier"
        ),
        "kvlane_command_jitter_seconds operation tier": (
            "latency difference between consecutive commands of one session, operation and tier"
        ),
        "kvlane_commands_in_flight": "commands that move blocks, or wait for tiers or the cluster",
        "kvlane_commands_unread": "received commands that wait for an earlier response's delivery",
        "kvlane_lane_busy_seconds_total lane": "time in which a lane has worked, without polling",
    },
    "Security and fairness": {
        "kvlane_tenant_refused_commands_total namespace": "refused commands of a tenant",
        "kvlane_certificate_expiry_timestamp_seconds": (
            "the earliest end of the TLS certificate in use and its issuers, as Unix time"
        ),
    },
    "Hits and misses": {
        "kvlane_lacked_blocks_total namespace": "blocks that hosts needed and did not have",
        "kvlane_retrieved_blocks_total namespace": (
            "blocks that hosts have retrieved; the hit rate is this divided by the lacked blocks"
        ),
        "kvlane_lookup_hits_total namespace operation tier": (
            "keys found in the tier; MATCH counts only the prefix"
        ),
        "kvlane_lookup_misses_total namespace operation tier": (
            "keys not found in the tier; MATCH counts all keys after the prefix"
        ),
        "kvlane_saved_tokens_total namespace": (
            "prompt tokens in the blocks that hosts have retrieved, divided by their ranks; absent "
            "where a block's tokens are not known, until a host reports them"
        ),
    },
    "Custom steps": {
        "kvlane_step_calls_total step outcome": "buffers and blocks, `ok` or `failed`",
        "kvlane_step_seconds_total step": "time of those calls",
    },
    "Bytes moved": {
        "kvlane_host_bytes_total namespace direction": (
            "payload `stored` or `retrieved` by hosts, in its size before any pipeline"
        ),
        "kvlane_tier_moved_bytes_total tier direction": (
            "payload `promoted` from the tier, `demoted` to it, or `compacted` within nvme"
        ),
        "kvlane_tier_moved_blocks_total tier direction": (
            "blocks `promoted` from the tier, or `demoted` to it"
        ),
    },
    "Tiers": {
        "kvlane_tier_blocks tier": "published blocks",
        "kvlane_tier_capacity_blocks tier": "the capacity in blocks, of the set or mean size",
        "kvlane_tier_bytes tier": "payload of the published blocks, after any pipeline",
        "kvlane_tier_used_bytes tier": "room of the blocks, also of those being written",
        "kvlane_tier_gathered_bytes_total tier": "bytes moved within memory to make a hole",
        "kvlane_tier_capacity_bytes tier": "bytes that the tier may take",
        "kvlane_tier_pinned_blocks tier": "blocks that are being read",
        "kvlane_tier_writing_blocks tier": "blocks that are being written",
        "kvlane_tier_fragmentation_ratio tier": (
            "fraction of the used space without payload: page ends in memory, dead bytes in nvme"
        ),
        "kvlane_tier_stored_blocks_total tier": "blocks stored by hosts or from another tier",
        "kvlane_tier_already_stored_blocks_total tier": "blocks already present or being written",
        "kvlane_tier_refused_blocks_total tier": (
            "blocks refused for lack of room or by the policy"
        ),
        "kvlane_tier_aborted_blocks_total tier": "blocks whose transfer failed",
        "kvlane_tier_policy_faults_total tier": "eviction policy failures; the first disables it",
    },
    "Evictions and losses": {
        "kvlane_evicted_blocks_total tier cause": (
            "evicted blocks: `capacity`, at once for a new block; `demotion`, by the mover; "
            "`space`, early so that nvme does not fill up"
        ),
        "kvlane_evicted_block_age_seconds tier": "time from storing to eviction, in sampled slots",
        "kvlane_deleted_blocks_total tier": "blocks deleted or cleared; in nvme also damaged ones",
        "kvlane_skipped_blocks_total tier": "cache that the write budget has kept from this tier",
        "kvlane_dropped_blocks_total tier": (
            "blocks evicted from above without a copy in this tier: this tier was full or "
            "stalled, or the write failed"
        ),
        "kvlane_damaged_blocks_total tier": "blocks lost because their checksum was wrong",
        "kvlane_unread_blocks_total tier": "blocks kept but not promoted, because a device failed",
        "kvlane_no_room_blocks_total tier": (
            "blocks that a RETRIEVE did not get, because no upper slot came free in time"
        ),
    },
    "Shares": {
        "kvlane_tenant_share_blocks namespace tier": "a tenant's share in blocks",
        "kvlane_tenant_share_bytes namespace tier": "a tenant's share; `other` has the rest",
        "kvlane_tenant_used_bytes namespace tier": "room of a tenant's published blocks",
        "kvlane_tenant_blocks namespace tier": "published blocks of a tenant",
        "kvlane_tenant_evicted_blocks_total namespace tier": "evicted blocks of a tenant",
    },
    "Prefetch": {
        "kvlane_prefetched_blocks_total tier": "blocks prefetched from the tier",
        "kvlane_prefetched_bytes_total tier": "payload prefetched from the tier",
        "kvlane_prefetch_skipped_blocks_total tier": "prefetches skipped as too late or too many",
        "kvlane_prefetch_blocks_total tier outcome": (
            "prefetched blocks that a RETRIEVE used (`useful`), or that left unused (`wasted`)"
        ),
        "kvlane_prefetch_bytes_total tier outcome": "prefetched payload: `useful` or `wasted`",
        "kvlane_prefetch_open_blocks tier": "prefetched blocks without an outcome yet",
    },
    "Compression": {
        "kvlane_compression_blocks_total kind": "blocks `compressed`, left `raw` or `decompressed`",
        "kvlane_compression_bytes_total form": "payload given to nvme (`plain`), and as `stored`",
        "kvlane_compression_cpu_seconds_total direction": "time to `compress` and `decompress`",
    },
    "Segment log": {
        "kvlane_segment_log_bytes state": "file bytes: `live`, `dead` until compaction, or `free`",
        "kvlane_segment_log_appended_bytes_total": "payload appended to the log",
        "kvlane_segment_log_written_bytes_total": "bytes written, with headers and compaction",
        "kvlane_segment_log_errors_total kind": "device errors: `checksum` or `io`",
        "kvlane_segment_log_failed_directories": "directories that are not written to any more",
    },
    "NIC": {
        "kvlane_nic_events_total counter": "the NIC's counters, summed over its ports",
    },
    "Agent": {
        "kvlane_build_info version boot_id device": "always 1; `boot_id` is new at every start",
        "kvlane_uptime_seconds": "time since the agent was started",
        "kvlane_sessions": "sessions that are open",
        "kvlane_namespace_sessions namespace transport": "the same by namespace and transport",
        "kvlane_draining": "1 while the agent refuses new sessions, else 0",
        "kvlane_condition condition": "1 while the agent has this condition, else 0",
        "kvlane_condition_info condition remedy": "1 for each present condition",
    },
}
"""Heading -> a metric's name and labels -> its help text."""
_DISTRIBUTIONS = {
    "kvlane_command_latency_seconds": MetricKind.HISTOGRAM,
    "kvlane_command_jitter_seconds": MetricKind.SUMMARY,
    "kvlane_evicted_block_age_seconds": MetricKind.SUMMARY,
}


def _metric(name_and_labels: str, meaning: str) -> Metric:
    name, *labels = name_and_labels.split()
    kind = MetricKind.COUNTER if name.endswith("_total") else MetricKind.GAUGE
    return Metric(name, _DISTRIBUTIONS.get(name, kind), tuple(labels), meaning)


def sections_with(features: Iterable[FigureGroup]) -> dict[str, list[Metric]]:
    """Return the metrics of the core and of these features, by heading."""
    sections = {
        heading: [*map(_metric, rows, rows.values())] for heading, rows in _MEANINGS.items()
    }
    for group in (*CORE_COUNTERS, *features):
        for figure in group.figures:
            kind = MetricKind.COUNTER if figure.only_rises else MetricKind.GAUGE
            labels = (figure.label,) if figure.label else ()
            metric = Metric(group.metric_of(figure), kind, labels, figure.meaning)
            sections.setdefault(group.heading, []).append(metric)
    return sections
