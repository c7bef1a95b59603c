"""The counters of the lower tiers that ``kvlane status --all`` prints, for the reference.

Those that ``core_counters.py`` declares are not repeated here.
"""

TIER_COUNTERS = {
    "promoted": "blocks read back into memory",
    "promoted_bytes": "their bytes",
    "demoted": "blocks written to SSD",
    "demoted_bytes": "their bytes",
    "prefetched": "blocks promoted before a host asked",
    "prefetched_bytes": "their bytes",
    "prefetch_useful": "prefetched blocks retrieved",
    "prefetch_useful_bytes": "their bytes",
    "prefetch_wasted": "prefetched blocks evicted unread",
    "prefetch_wasted_bytes": "their bytes",
    "prefetch_skipped": "prefetches that were too late or too many",
    "dropped": "blocks lost to full, stalled or failing SSDs, at most",
    "skipped": "blocks that the write budget kept out",
    "no_room": "blocks not retrieved for lack of memory",
    "damaged": "blocks dropped for a wrong checksum",
    "unread": "blocks kept after a failed read",
    "blocks": "blocks on SSD",
    "evicted": "blocks evicted from SSD",
}
"""Each lower tier has these, after its prefix ``nvme_`` or ``memory_``."""

SSD_COUNTERS = {
    "lane_reads": "promoted blocks that [a lane read by itself](../internals/ssd-hits.md)",
    "lane_reads_repeated": "a lane's failed reads",
    "lane_reads_off": "1 while all reads take the slow path",
    "live_bytes": "space that blocks take on SSD",
    "dead_bytes": "space that compaction can free",
    "free_bytes": "free space",
    "full_disks": "directories out of space or descriptors",
    "failed_directories": "directories whose device failed",
    "user_bytes": "payload written",
    "written_bytes": "the same with headers and compaction",
    "plain_bytes": "payload before compression",
    "stored_bytes": "payload after compression",
    "compressed": "blocks stored compressed",
    "stored_raw": "blocks stored uncompressed",
    "decompressed": "blocks decompressed",
    "compress_cpu_us": "CPU time of compression",
    "decompress_cpu_us": "CPU time of decompression",
}
"""Only the SSD tier has these."""
