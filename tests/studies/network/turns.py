"""One turn of a store: equal calls in both directions, or a trace's requests."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.studies.network.stores import LabStore

UNITS = {
    "retrieve": "MB/s",
    "store": "MB/s",
    "requests": "requests/s",
    "hits": "%",
    "retrieve-cpu": "s/GB",
    "store-cpu": "s/GB",
    "requests-cpu": "s/GB",
}
_TURN_S = 0.1
_WARM_UP_S = 0.02
_WARM_UPS = 2
"""After a pause, TCP begins with a small window. Each warm-up has at least one call."""
_SETTLING_S = 2.0
"""It outlasts a session's first trials of flows. Later ones take under one call in fifty."""


@dataclass(frozen=True, slots=True)
class Turn:
    """A turn's value of each quantity, and the duration of each of its STOREs."""

    values: dict[str, float]
    stores_s: list[float] = field(default_factory=list)


def settle(store: LabStore) -> None:
    """Let a store adapt to a slow link, so that its turns show the steady state."""
    for way in ("store", "retrieve"):
        store.client.call("repeat", way=way, least_s=_SETTLING_S)


def calls_turn(store: LabStore, call_bytes: int) -> Turn:
    """Store new blocks for a while, and then retrieve the newest."""
    values, calls_s = {}, {}
    for way in ("store", "retrieve"):
        for _ in range(_WARM_UPS):
            warm_s, _ = store.client.call("repeat", way=way, least_s=_WARM_UP_S)
            if len(warm_s) > 1 or sum(warm_s) > 2 * _TURN_S:
                break
        before_s = store.servers_processor_s()
        calls_s[way], client_s = store.client.call("repeat", way=way, least_s=_TURN_S)
        moved_bytes = len(calls_s[way]) * call_bytes
        processor_s = client_s + store.servers_processor_s() - before_s
        values[way] = moved_bytes / 1e6 / sum(calls_s[way])
        values[f"{way}-cpu"] = processor_s / (moved_bytes / 1e9)
    return Turn(values, calls_s["store"])


def trace_turn(
    store: LabStore, chains: list[list[int]], block_bytes: int, salts: Iterator[int]
) -> Turn:
    """Serve the requests with new keys. Each of their blocks is either retrieved or stored."""
    blocks = sum(map(len, chains))
    before_s = store.processor_s()
    spent_s, hits = store.client.call(
        "serve", chains=chains, salt=next(salts), block_bytes=block_bytes
    )
    return Turn(
        {
            "requests": len(chains) / spent_s,
            "hits": 100 * hits / blocks,
            "requests-cpu": (store.processor_s() - before_s) / (blocks * block_bytes / 1e9),
        }
    )
