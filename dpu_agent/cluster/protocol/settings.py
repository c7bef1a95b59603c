"""The settings that must be equal on all members. They come from etcd or each agent's file."""

from __future__ import annotations

import json
import logging
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any

from dpu_agent.cluster.protocol.limits import MAX_COPIES
from kvlane.base.settings.config import BYTES, load_mapping, parse_mapping, setting
from kvlane.base.text.byte_sizes import format_bytes
from kvlane.errors import ConfigError

_STORED_NAMES = {"replicas": "directory_replicas"}
"""Names in the documents that etcd and the nodes have stored for earlier releases."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Quota:
    """A tenant's part of each tier of each agent."""

    share: float = setting(0.0, "Replaces tenants.NAME.share.", minimum=0.0, maximum=1.0)


@dataclass(frozen=True, slots=True)
class SharedSettings:
    """Settings of the whole cluster. With cluster.etcd, those that its document names win."""

    directory_replicas: int = setting(
        2,
        "Nodes that keep each directory entry.",
        rule="It protects no block; copies does.",
        minimum=1,
        maximum=8,
    )
    mirror_members: int = setting(
        16,
        "A cluster of up to so many nodes keeps the whole directory on each of them.",
        rule="Lookups then need no hop, and each stored block costs 6 bytes to each node.",
        minimum=0,
        maximum=64,
    )
    answer_timeout_ms: int = setting(
        150,
        "Time that another node has for a lookup, before the next one is asked.",
        unit="milliseconds",
        rule="Several round trips. The network wan multiplies it by 6.",
        minimum=3,
        maximum=60_000,
    )
    call_timeout_ms: int = setting(
        2_000,
        "Time that one command may wait for other nodes; blocks that come later are misses.",
        unit="milliseconds",
        rule="Less than the deadline of hosts, and enough to fetch the largest RETRIEVE.",
        minimum=10,
        maximum=600_000,
    )
    handover_bytes_per_s: int = setting(
        256 << 20,
        "Rate at which a node sends blocks in a drain, a repair, or when another one joins.",
        unit=BYTES,
        minimum=1 << 10,
    )
    key_epoch: int = setting(
        0, "Epoch of the key that seals messages; 0 is the key file's first key.", minimum=0
    )
    quotas: Mapping[str, Quota] = setting(
        {}, "Shares of tenants, by name. Agents list these tenants under tenants too."
    )
    copies: int = setting(
        1,
        "Replicas: the nodes that sync a persistent block or a commit before it is acknowledged.",
        rule="They need SSDs, and lie in different zones and machines where possible.",
        minimum=1,
        maximum=MAX_COPIES,
    )
    deletions_kept_s: int = setting(
        7 * 86_400,
        "Time for which deletions are remembered for nodes that are away.",
        unit="seconds",
        rule="It passes only while nodes run. One that was away for longer is fenced.",
        minimum=1,
        maximum=3650 * 86_400,
    )
    target_busy: float = setting(
        0.6,
        "More nodes are recommended when lanes work for more than this part of their time.",
        minimum=0.01,
        maximum=1.0,
    )
    target_evicted_age_s: int = setting(
        300,
        "More nodes are recommended when evicted blocks are younger; 0 leaves their age out.",
        unit="seconds",
        minimum=0,
        maximum=3650 * 86_400,
    )
    scaling_window_s: int = setting(
        300,
        "Time for which the load must stay low before one node less is recommended.",
        unit="seconds",
        rule="More nodes are recommended after a fifth of it.",
        minimum=5,
        maximum=86_400,
    )

    def validate(self) -> None:
        """``ConfigError`` for shares beyond the whole."""
        if (whole := round(sum(quota.share for quota in self.quotas.values()), 9)) > 1:
            raise ConfigError(f"quotas: the shares are {whole:g} together; lower them to 1 at most")

    def as_written(self) -> dict[str, Any]:
        """Return all settings as a file has them."""
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        values["handover_bytes_per_s"] = format_bytes(self.handover_bytes_per_s)
        values["quotas"] = {name: asdict(quota) for name, quota in self.quotas.items()}
        return values

    def sums(self) -> list[int]:
        """A CRC-32 of each setting, for other members to compare. So add settings at the end."""
        values = {each.name: getattr(self, each.name) for each in fields(self)}
        values["quotas"] = sorted((name, quota.share) for name, quota in self.quotas.items())
        return [zlib.crc32(json.dumps(value).encode()) for value in values.values()]


def named_settings(document: str, where: str) -> dict[str, Any]:
    """Check a document of etcd, and return only the settings that it names."""
    written = parse_mapping(document, where)
    named = {_STORED_NAMES.get(name, name): value for name, value in written.items()}
    loaded = load_mapping(SharedSettings, named, where)
    if "replicas" in written and "copies" not in written:
        _log.warning(
            "%s: replicas counts directory entries and protects no block; set copies to "
            "replicate blocks, or rename it to directory_replicas",
            where,
        )
    return {name: getattr(loaded, name) for name in named}


def differing_names(ours: Sequence[int], theirs: Sequence[int]) -> list[str]:
    """The settings whose ``sums`` differ, among those that both members have summed."""
    if ours == theirs:
        return []
    rows = zip(fields(SharedSettings), ours, theirs, strict=False)
    return [each.name for each, one, other in rows if one != other]
