"""The figures of conversations. ``kvlane status`` and the metrics share these names."""

from dpu_agent.base.counters import Count, FigureGroup, Gauge

COUNTERS = FigureGroup(
    "Conversations",
    "kvlane_conversation_",
    Gauge("kept", "conversations that this agent keeps"),
    Gauge("held", "conversations that are held"),
    Gauge("forked", "renamed sides of forked conversations, until they are dropped"),
    Gauge("copies", "replicas of other nodes' conversations"),
    Gauge("listed_blocks", "blocks that the kept versions list; a shared prefix counts once"),
    Gauge("drafts", "writers with uncommitted appends"),
    Gauge("held_bytes", "room of the held blocks in the lowest tier"),
    Gauge("catalogue_bytes", "size of the catalogue"),
    Count("commits_total", "new versions, by commits, forks and reverts"),
    Count("stale_commits_total", "commits that were refused because their version was stale"),
    Count("refused_holds_total", "holds and appends that were refused because of a tenant's limit"),
    Count("dropped_total", "conversations that were dropped"),
    Count("expired_total", "conversations that have expired"),
    Count(
        "displaced_total",
        "conversations that have expired early, because the catalogue was crowded",
    ),
    Count("collected_blocks_total", "blocks that were deleted because no conversation needed them"),
    Count("taken_total", "conversations that have come from another node"),
    Gauge(
        "tenant_held_bytes",
        "held room by the tenants that the settings name",
        metric="kvlane_tenant_held_bytes",
        label="tenant",
    ),
)
