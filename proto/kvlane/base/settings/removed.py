"""The settings that earlier releases of the agent had."""

from __future__ import annotations

from typing import NamedTuple


class RemovedSetting(NamedTuple):
    """A file may name it with its former default, as ``kvlane config show`` wrote it."""

    defaults: tuple[object, ...]
    """The ways to write that default."""
    remedy: str


REMOVED_SETTINGS = {
    "cluster.shared.replicas": RemovedSetting(
        (2,), "rename it to directory_replicas, or set copies to replicate blocks"
    ),
    "events.batches": RemovedSetting(
        ("arrays",), "delete it, and let subscribers read batches as arrays"
    ),
    "fairness.tenants": RemovedSetting(({}, None), "move each entry to tenants.NAME"),
    "offload.pipelines": RemovedSetting(({}, None), "move each entry to tenants.NAME.pipeline"),
}
