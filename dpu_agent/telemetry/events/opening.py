"""Start KV events as the agent's configuration says."""

from __future__ import annotations

import secrets
import time
from typing import TYPE_CHECKING

import numpy as np

from dpu_agent.cache.index import SEED_BYTES
from dpu_agent.cache.presence import PresentBlocks
from dpu_agent.cache.store import BlockStore, empty_store
from dpu_agent.config import EventsConfig
from dpu_agent.data.blocks import Blocks
from dpu_agent.security.trust import Trust
from dpu_agent.tenants.sources import Sources
from kvlane.errors import ConfigError
from kvlane.limits import KEY_BYTES

if TYPE_CHECKING:
    from dpu_agent.telemetry.events.publisher import EventPublisher


def open_events(
    config: EventsConfig, blocks: Blocks, sources: Sources, trust: Trust
) -> EventPublisher | None:
    """Start publishing if an endpoint is set, or raise ``ConfigError``."""
    if not config.endpoint:
        return None
    try:
        from dpu_agent.telemetry.events.publisher import EventPublisher
        from dpu_agent.telemetry.events.teller import EventTeller
    except ImportError as error:
        raise ConfigError(
            f"events.endpoint is {config.endpoint}, and {error.name} is not installed; "
            f"pip install 'kvlane[events]'"
        ) from error
    teller = EventTeller(
        _present_in(blocks.stores),
        sources,
        medium=config.medium,
        most_batches=config.buffer_steps,
        wall_clock=time.time,
        hashes=config.hashes,
    )
    return EventPublisher(config, teller, trust)


def _present_in(stores: list[BlockStore]) -> PresentBlocks:
    return PresentBlocks(stores, secrets.randbits(8 * SEED_BYTES))


def compile_events() -> None:
    """Load the kernels that find changed blocks."""
    store = empty_store()
    store.note_sources()
    keys, lengths = np.zeros((1, KEY_BYTES), np.uint8), np.ones(1, np.int64)
    slots, _ = store.reserve(keys, lengths)
    store.publish(slots, np.zeros(1, np.uint32), 0)
    for _ in _present_in([store]).changes():
        pass
