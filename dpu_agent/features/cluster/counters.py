"""A member's figures. ``kvlane cluster status`` and the metrics share these names."""

from dpu_agent.base.counters import Count, FigureGroup, Gauge

COUNTERS = FigureGroup(
    "Cluster",
    "kvlane_cluster_",
    Gauge("alive_members", "members that answer, this one included"),
    Gauge("suspect_members", "members that have failed a probe and may still refute it"),
    Gauge("dead_members", "members that were declared dead in the last day"),
    Gauge("left_members", "members that have stopped in order in the last day"),
    Gauge("awareness", "0 to 7: signs that this member itself is slow or cut off"),
    Gauge("held_blocks", "blocks that this member has announced"),
    Gauge("directory_entries", "directory entries that this member keeps"),
    Gauge("directory_bytes", "memory of those entries and of the announced blocks"),
    Gauge("directory_replicas", "members that keep each entry"),
    Gauge("lag_seconds", "age of this member's oldest change that a home has not acknowledged"),
    Gauge("filling_directory", "1 while entries may still be on their way to this member, else 0"),
    Count("moved_entries_total", "entries of this member's blocks that it has sent to new homes"),
    Count(
        "mended_buckets_total", "parts of its entries that it has sent again, as a digest differed"
    ),
    Count("searches_total", "commands for which this member has searched the cluster"),
    Count("slow_lookups_total", "lookups that ran in Python, as a home was silent or unsure"),
    Count("wants_total", "direct fetches: requests to one holder from compiled code"),
    Count("remote_lookups_total", "searches that had to ask another member's directory"),
    Count("hops_total", "rounds of requests to other members, of all searches"),
    Count("hits_total", "keys that MATCH and EXIST have found with the directory's help"),
    Count("misses_total", "keys that no member has had"),
    Count("fetched_blocks_total", "blocks that came from another member for a RETRIEVE"),
    Count("sent_blocks_total", "blocks that other members have read from this one"),
    Count("handed_blocks_total", "blocks that other members have taken in a handover"),
    Count("copied_blocks_total", "persistent blocks that other members have synced for a STORE"),
    Count("repaired_blocks_total", "blocks that other members have synced in a repair"),
    Gauge(
        "lacking_copies", "blocks and conversations of this member that the last repair left short"
    ),
    Gauge("repairing", "1 while a repair runs or is due within seconds, else 0"),
    Gauge("noted_deletions", "deletions that this member remembers"),
    Gauge("withholding", "1 while this member serves nothing because it may have missed deletions"),
    Gauge("recommended_members", "the number of members that suits the cluster's load"),
    Count("unanswered_total", "requests that another member has not answered in time"),
    Count("sent_bytes_total", "bytes of sealed messages; blocks are not among them"),
    Count("refused_messages_total", "messages with a wrong key, version or form"),
    Gauge("keys", "keys that this member has read from its key file"),
    Gauge("key_epoch", "epoch of the key that seals this member's messages"),
    Gauge("settings_revision", "etcd's revision of the shared settings; 0 for those of the file"),
    Gauge("etcd_up", "1 while etcd answers, else 0"),
)
