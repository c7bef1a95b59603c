"""The figures of conversations. ``kvlane status`` and the metrics share these names."""

from __future__ import annotations

PREFIX = "kvlane_conversation_"
FIGURES = {
    "kept": "conversations that this agent keeps",
    "held": "conversations that are held",
    "forked": "renamed sides of forks by a partition, until they are dropped",
    "copies": "copies of other members' conversations",
    "listed_blocks": "blocks that the kept versions list; a shared prefix counts once",
    "drafts": "writers with uncommitted appends",
    "held_bytes": "room of the held blocks in the lowest tier",
    "catalogue_bytes": "size of the catalogue",
    "commits_total": "new versions, by commits, forks and reverts",
    "stale_commits_total": "commits that were refused because their version was stale",
    "refused_holds_total": "holds and appends that were refused because of a tenant's limit",
    "dropped_total": "conversations that were dropped",
    "expired_total": "conversations that have expired",
    "displaced_total": "conversations that have expired early, because the catalogue was crowded",
    "collected_blocks_total": "blocks that were deleted because no conversation needed them",
    "taken_total": "conversations that have come from another member",
}
