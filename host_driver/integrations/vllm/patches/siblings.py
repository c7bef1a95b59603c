"""Fits kvlane into vLLM's ``MultiConnector``, which tells a child nothing about itself."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1 import multi_connector
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorHandshakeMetadata

from host_driver.integrations.private_parts.vllm import VllmPart
from host_driver.integrations.vllm.protocol.plan import Rank


@dataclass
class _Handshakes(KVConnectorHandshakeMetadata):
    """One worker's handshakes, by the position of the child that has made each."""

    by_child: dict[int, Any]


class Parents:
    """The ``MultiConnector``s that are just creating a connector, the innermost first."""

    def __init__(self, role: Any, kv_cache_config: Any) -> None:
        self._each = [
            parent
            for parent in dict.fromkeys(VllmPart.MULTI.callers())
            if parent.role == role and parent._kv_cache_config is kv_cache_config
        ]
        self.transfer_configs = [parent._kv_transfer_config for parent in self._each]
        self.earlier_children = [child for parent in self._each for child in parent.sub_connectors]

    @property
    def have_other_children(self) -> bool:
        """Whether the connector has a sibling."""
        extras = (each.kv_connector_extra_config for each in self.transfer_configs)
        return any(len(extra["connectors"]) > 1 for extra in extras)

    def separate_handshakes(self) -> None:
        """Give each child its own handshake. vLLM 0.32 gives the first child's to all."""
        if not hasattr(multi_connector, "MultiKVConnectorHandshakeMetadata"):
            for parent in self._each:
                VllmPart.COLLECT.wrap(partial(_collect_handshakes, parent), parent)
                VllmPart.DELIVER.wrap(partial(_deliver_handshakes, parent), parent)


def register_by_name(connector: type) -> None:
    """Register a class, because ``MultiConnector`` finds the owner of statistics only by name."""
    name = connector.__name__
    try:
        KVConnectorFactory.get_connector_class_by_name(name)
    except ValueError:
        KVConnectorFactory.register_connector(name, connector.__module__, name)


def _collect_handshakes(parent: Any, _original: Any) -> _Handshakes | None:
    made = enumerate(child.get_handshake_metadata() for child in parent.sub_connectors)
    by_child = {at: handshake for at, handshake in made if handshake is not None}
    return _Handshakes(by_child) if by_child else None


def _deliver_handshakes(parent: Any, _original: Any, by_rank: Mapping[Rank, _Handshakes]) -> None:
    for at, child in enumerate(parent.sub_connectors):
        own = {rank: each.by_child[at] for rank, each in by_rank.items() if at in each.by_child}
        child.set_xfer_handshake_metadata_pp_aware(own)
