"""The counters of the lower tiers that ``kvlane status --all`` prints, for the reference.

Those that ``core_counters.py`` declares are not repeated here.
"""

TIER_COUNTERS = {
    "promoted": "blocks read back into memory",
    "promoted_bytes": "their bytes",
    "demoted": "blocks written to SSD, by demotion, by write-down or for persistence",
    "demoted_bytes": "their bytes",
    "prefetched": "blocks promoted before a host asked",
    "prefetched_bytes": "their bytes",
    "prefetch_useful": "prefetched blocks that were retrieved",
    "prefetch_useful_bytes": "their bytes",
    "prefetch_wasted": "prefetched blocks that were evicted unread",
    "prefetch_wasted_bytes": "their bytes",
    "prefetch_skipped": "prefetches that were too late or too many",
    "dropped": "blocks that left memory without a copy: the SSDs were full or stalled, or a write "
    "failed. It is an upper bound",
    "skipped": "blocks that left memory without a copy because of the write budget",
    "no_room": "blocks of RETRIEVEs that waited in vain for a memory slot, and were answered "
    "`NO_SPACE`",
    "damaged": "blocks with a wrong checksum, which are forgotten",
    "unread": "blocks that the device failed to read, which are kept",
    "blocks": "blocks on SSD",
    "evicted": "blocks evicted from SSD",
}
"""Each lower tier has these, after its prefix ``nvme_`` or ``memory_``."""

SSD_COUNTERS = {
    "lane_reads": "promoted blocks that [a lane read by itself](../internals/ssd-hits.md)",
    "lane_reads_repeated": "a lane's reads that failed; for a RETRIEVE, Python reads the block "
    "again",
    "lane_reads_off": "1 while all reads pass through Python, and are slow; the log or a "
    "condition has the cause",
    "live_bytes": "space that blocks take on SSD",
    "dead_bytes": "space that compaction can free",
    "free_bytes": "free space, which both `capacity_bytes` and the disk limit",
    "full_disks": "directories that lack disk space, quota or file descriptors; the log names each",
    "failed_directories": "directories that take no writes because their device failed",
    "user_bytes": "payload written",
    "written_bytes": "all bytes written, including headers and compaction",
    "plain_bytes": "payload before compression",
    "stored_bytes": "payload after compression",
    "compressed": "blocks stored compressed",
    "stored_raw": "blocks stored uncompressed, because compression is off or saved too little",
    "decompressed": "blocks decompressed",
    "compress_cpu_us": "CPU time of compression, including attempts on blocks that did not shrink",
    "decompress_cpu_us": "CPU time of decompression",
}
"""Only the SSD tier has these."""
