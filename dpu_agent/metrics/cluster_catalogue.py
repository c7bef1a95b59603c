"""A member's figures. ``kvlane cluster status`` and the metrics share these names."""

from __future__ import annotations

PREFIX = "kvlane_cluster_"
FIGURES = {
    "alive_members": "members that answer, this one included",
    "suspect_members": "members that have failed a probe and may still refute it",
    "dead_members": "members that were declared dead in the last day",
    "left_members": "members that have stopped in order in the last day",
    "awareness": "0 to 7: signs that this member itself is slow or cut off",
    "held_blocks": "blocks that this member has announced",
    "directory_entries": "directory entries that this member keeps",
    "directory_bytes": "memory of those entries and of the announced blocks",
    "directory_replicas": "members that keep each entry",
    "lag_seconds": "age of this member's oldest change that a home has not acknowledged",
    "searches_total": "commands for which this member has searched the cluster",
    "wants_total": "direct fetches: RETRIEVEs that have asked one holder from compiled code",
    "remote_lookups_total": "searches that had to ask another member's directory",
    "hops_total": "rounds of requests to other members, of all searches",
    "hits_total": "keys of MATCH and EXIST that another member has confirmed",
    "misses_total": "keys that a search has not found",
    "fetched_blocks_total": "blocks that came from another member for a RETRIEVE",
    "sent_blocks_total": "blocks that other members have read from this one",
    "handed_blocks_total": "blocks that other members have taken in a handover",
    "unanswered_total": "requests that another member has not answered in time",
    "sent_bytes_total": "bytes of sealed messages; blocks are not among them",
    "refused_messages_total": "messages with a wrong key, version or form",
    "keys": "keys that this member has read from its key file",
    "key_epoch": "epoch of the key that seals this member's messages",
    "settings_revision": "etcd's revision of the shared settings; 0 for those of the file",
    "etcd_up": "1 while etcd answers, else 0",
}
