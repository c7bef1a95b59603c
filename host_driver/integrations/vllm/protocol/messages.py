"""The messages that vLLM carries between the connector's scheduler and its workers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorHandshakeMetadata,
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)

from host_driver.integrations.generations import Generation
from host_driver.integrations.vllm.protocol.plan import Rank, StepPlan, WeightsReport
from host_driver.integrations.vllm.protocol.shards import shard_roots
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace


@dataclass
class StepMetadata(KVConnectorMetadata):
    """The message that the scheduler sends to the workers with each step."""

    plan: StepPlan
    has_planned_weights: Callable[[], bool] | None = None
    """Tells after the forward pass that no other data-parallel rank has changed its experts."""


@dataclass
class RankMetadata(KVConnectorHandshakeMetadata):
    """The message that each worker sends to the scheduler at the start."""

    namespace: Namespace
    roots: list[bytes]
    """The root key of each part in which the rank stores a block."""
    block_bytes: list[int]
    """The bytes of a block of each group."""
    layout: CacheLayout | None = None
    """Only a calibrated step needs it."""
    folder_name: bytes | None = b""
    """The name of the model's folders, or None if it follows in ``EndedSaves``."""
    shards: list[bytes] = field(default_factory=list)
    """The label of the rank's shard in each group."""

    def roots_in(self, group: int) -> list[bytes]:
        """Return the root keys of the rank's blocks in one group."""
        return shard_roots(self.roots, self.shards, group)


@dataclass
class EndedSaves(KVConnectorWorkerMetadata):
    """The message in which workers report their transfers, weights and folders' name."""

    tickets: list[int]
    weights: list[WeightsReport] = field(default_factory=list)
    folder_names: list[bytes] = field(default_factory=list)
    generations: list[Generation] = field(default_factory=list)
    """The generation of each worker's link that has risen."""
    loaded_bytes: float = 0
    load_s: float = 0
    """The loads' progress. vLLM's statistics would bring it a step after a polled end."""

    def aggregate(self, other: EndedSaves) -> EndedSaves:
        """Add the report of another worker."""
        return EndedSaves(
            self.tickets + other.tickets,
            self.weights + other.weights,
            self.folder_names + other.folder_names,
            self.generations + other.generations,
            self.loaded_bytes + other.loaded_bytes,
            self.load_s + other.load_s,
        )


def ranks_of(handshakes: Mapping[Rank, object]) -> list[RankMetadata]:
    """Return the workers' handshakes in the order of their ranks, or refuse another connector's."""
    ordered = (handshakes[rank] for rank in sorted(handshakes))
    ranks = [each for each in ordered if isinstance(each, RankMetadata)]
    if not ranks or len(ranks) < len(handshakes):
        raise ConfigError(
            "the connector around KvlaneConnector does not pass on its workers' handshakes; "
            "use vLLM's own MultiConnector"
        )
    return ranks
