"""The figures of the agent's core that one number describes. Features declare their own."""

from dpu_agent.base.counters import Count, FigureGroup, Gauge

CORE_COUNTERS = (
    FigureGroup(
        "Offload",
        "kvlane_",
        Count("offload_buffers", "buffers of jobs that succeeded"),
        Count(
            "offload_failed_buffers", "buffers of jobs that failed or were refused", is_trouble=True
        ),
        Count("offload_bad_tags", "buffers of jobs whose tag did not match"),
        Count("offload_encoded_blocks", "blocks that a pipeline encoded"),
        Count("offload_plain_bytes", "bytes of those blocks before the pipeline"),
        Count("offload_encoded_bytes", "bytes of those blocks after the pipeline"),
        Count("offload_decoded_blocks", "blocks that were decoded for a RETRIEVE"),
        Count("offload_recoded_blocks", "cold blocks that have changed to a stronger step"),
        Count("offload_recoded_saved_bytes", "bytes that this has saved"),
        Count(
            "offload_unreadable_blocks",
            "blocks that were deleted because of damage, or after keys destroy",
            is_trouble=True,
        ),
        Count(
            "offload_recoding_us",
            "processor time that recoding has taken",
            metric="kvlane_offload_recoding_seconds",
            per_unit=1_000_000,
        ),
    ),
    FigureGroup(
        "Security and fairness",
        "kvlane_",
        Count("security_calls", "control calls that were served, if TLS or the audit log is on"),
        Count(
            "security_refused_calls",
            "control calls that were denied, invalid or incomplete",
            is_trouble=True,
        ),
        Count(
            "security_refused_callers",
            "calls and connections of callers that lack trust, a certificate or a rule",
            is_trouble=True,
        ),
        Count(
            "refused_sessions",
            "sessions that were refused for a limit, a permission or their settings",
            is_trouble=True,
        ),
        Count("too_long_stores", "commands with a block that was too long", is_trouble=True),
        Count("refused_commands", "commands that were forbidden or malformed", is_trouble=True),
        Count(
            "security_refused_connections",
            "connections that were silent, too many, or meant for another agent",
        ),
        Count(
            "security_refused_commands",
            "commands that were refused, or named unregistered memory",
            is_trouble=True,
        ),
        Count("security_sampled_commands", "successful commands that went to the audit log"),
        Count(
            "security_refused_packets",
            "packets that a NIC or the cluster's port has rejected",
            is_trouble=True,
        ),
        Count("security_refused_members", "failed TLS handshakes between nodes", is_trouble=True),
        Count("security_ended_sessions", "sessions that have ended, for any reason"),
        Count("security_reloads", "changed policies and certificates that came into force"),
        Count(
            "security_refused_reloads",
            "changed policies and certificates that were unusable",
            is_trouble=True,
        ),
        Count("quota_waited", "commands that started late because of a quota"),
        Count("quota_refused", "commands that a quota has refused", is_trouble=True),
        Count("audit_records", "records written to the audit log"),
        Count("audit_lost_records", "records that the audit log had to drop", is_trouble=True),
        Count("audit_write_errors", "failed writes of the audit log", is_trouble=True),
    ),
    FigureGroup(
        "Evictions and losses",
        "kvlane_",
        Count(
            "nonfinite_blocks",
            "blocks that engines have not stored because they computed NaN or infinity",
            is_trouble=True,
        ),
        Count(
            "refused_without_plugin",
            "objects that LMCache has not stored after a clear, because their engine lacks "
            "kvlane's plugin",
            is_trouble=True,
        ),
        Count(
            "sessions_in_doubt",
            "sessions of engines that do not store their older blocks, because this agent has "
            "lost its record of clears",
            is_trouble=True,
        ),
        Count(
            "nvme_evicted_protected",
            "blocks evicted from nvme because it had no time to copy them",
            metric="kvlane_evicted_protected_blocks",
            default=None,
        ),
        Count(
            "nvme_evicted_persistent",
            "persistent blocks evicted from nvme; any but 0 is a bug",
            metric="kvlane_evicted_persistent_blocks",
            is_trouble=True,
            default=None,
        ),
        Count(
            "nvme_refused_persistent",
            "persistent blocks that found no room on nvme, and were `NOT_PERSISTENT`",
            metric="kvlane_refused_persistent_blocks",
            is_trouble=True,
            default=None,
        ),
        Gauge("nvme_persistent_bytes", "the space that persistent blocks take", default=None),
        Gauge(
            "nvme_persistent_free_bytes",
            "the space that is left for persistent and held blocks",
            default=None,
        ),
    ),
    FigureGroup(
        "SSD wear",
        "kvlane_",
        Gauge("nvme_device_bytes", "`nvme.capacity_bytes` of all directories", default=None),
        Count(
            "nvme_device_written_bytes",
            "bytes written to them, with headers, compaction and parity",
            default=None,
        ),
        Gauge("nvme_budget_bytes_per_day", "the write budget; absent without one", default=None),
    ),
    FigureGroup(
        "RAID and backups",
        "kvlane_",
        Gauge(
            "nvme_parity",
            "the setting `nvme.parity`; absent without parity",
            metric="kvlane_parity_directories",
            default=None,
        ),
        Gauge(
            "nvme_lost_directories",
            "directories that wait for a rebuild",
            metric="kvlane_parity_lost_directories",
            is_trouble=True,
            default=None,
        ),
        Count(
            "nvme_repaired_pages",
            "pages of 4 KiB that were written again from parity",
            metric="kvlane_parity_repaired_pages",
            default=None,
        ),
    ),
)
"""Their values are those of ``Agent.counters``."""
