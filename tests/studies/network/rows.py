"""The rows of ``make bench ARGS=network``: links, workloads and targets, by name."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial

from kvlane.errors import ConfigError
from tests.studies.network import impairments
from tests.studies.peers.children.workloads import MOST_CALL_BLOCKS, MOST_CALL_BYTES

_TLS, _FAR = "tls", "far"
_LINKS: Mapping[str, impairments.Impairment | None] = {
    "clean": None,
    "delay": impairments.delay,
    _FAR: partial(impairments.delay, round_trip_us=10_000),
    "loss": impairments.loss,
    "bottleneck": impairments.bottleneck,
    _TLS: None,
}
_LONG_CALL = "8x2MiB"
_CALL = re.compile(r"([1-9]\d{0,3})x([1-9]\d{0,3})(KiB|MiB)")
_SHIFTS = {"KiB": 10, "MiB": 20}
_MOST_BLOCK_BYTES = 8 << 20
_GOALS = {
    "clean-8x2MiB": (0.9, 0.9),
    "clean-100x80KiB": (1.15, 1),
    "clean-256x4KiB": (2, 2),
    "clean-1x16KiB": (0.9, 0.9),
    "delay-8x2MiB": (0.95, 0.8),
    "delay-100x80KiB": (0.95, 0.8),
    "delay-256x4KiB": (0.95, 0.8),
    "delay-1x16KiB": (0.95, 0.95),
    "far-8x2MiB": (2, 1.7),
}
"""The least ratios to the faster of Valkey and memcached, for retrieve and store."""
CALL_ROWS = tuple(_GOALS)


@dataclass(frozen=True, slots=True)
class NetworkRow:
    """A link, a workload and its targets."""

    name: str
    block_bytes: int
    blocks: int = 0
    """The blocks of each call; 0 serves a trace instead."""
    goals: Mapping[str, float] = field(default_factory=dict)
    """The least ratio to the best store, by quantity."""
    impair: impairments.Impairment | None = None
    has_tls: bool = False
    is_far: bool = False
    members: int = 1


TRACE_ROWS = {
    row.name: row
    for row in (
        *(NetworkRow(f"chat-{kib}k", kib << 10, goals={"requests": 1.5}) for kib in (16, 64)),
        NetworkRow("members-2m", 2 << 20, members=3),
    )
}


def row_named(name: str) -> NetworkRow:
    """Return a row of the trace, or LINK-CALL; a link alone has calls of 8x2MiB."""
    if name in TRACE_ROWS:
        return TRACE_ROWS[name]
    name = f"{name}-{_LONG_CALL}" if name in _LINKS else name
    link, _, call = name.partition("-")
    if link not in _LINKS or not (found := _CALL.fullmatch(call)):
        raise ConfigError(
            f"{name!r} is no row; pass one of {', '.join(TRACE_ROWS)}, or a link and a call such "
            f"as clean-100x80KiB. The links are {', '.join(_LINKS)}"
        )
    blocks, block_bytes = int(found[1]), int(found[2]) << _SHIFTS[found[3]]
    if (
        blocks > MOST_CALL_BLOCKS
        or block_bytes > _MOST_BLOCK_BYTES
        or blocks * block_bytes > MOST_CALL_BYTES
    ):
        raise ConfigError(
            f"the call {call} is too large; pass at most {MOST_CALL_BLOCKS} blocks of at most "
            f"{_MOST_BLOCK_BYTES >> 20}MiB, and {MOST_CALL_BYTES >> 20}MiB in all"
        )
    goals = dict(zip(("retrieve", "store"), _GOALS.get(name, ()), strict=False))
    return NetworkRow(name, block_bytes, blocks, goals, _LINKS[link], link == _TLS, link == _FAR)
