"""The budget of delays, which keeps their cost low in a program that they do not concern."""

from __future__ import annotations

from emulator.roce.state import nic_at
from emulator.sanitizer.state import PLACES, Place, Sanitizer, place_at
from kvlane.kernels.jit import kernel

_SHARE = 20
"""Delays take at most one part in so many of the time."""
_BURST = 8
"""The delays that may follow each other after a pause."""
_UNUSED_NS = 100_000_000
"""After this time another line may take a record over."""


@kernel
def spend_delay(allowed_from: int, now: int, delay_ns: int) -> int:
    """Return the time from which the next delay is allowed, as in a token bucket."""
    return max(allowed_from, now - _BURST * _SHARE * delay_ns) + _SHARE * delay_ns


@kernel
def place_of(sanitizer: Sanitizer, origin: int) -> Place:
    """Return the record of a source line."""
    place, now = place_at(sanitizer.places, origin % PLACES), nic_at(sanitizer.nic, 0).now
    if place.origin != origin and now - place.used_ns > _UNUSED_NS:
        place.vain_holds = place.partial_releases = place.posts = 0
        place.slow_holds = place.is_unpolled = 0
    place.origin, place.used_ns = origin, now
    return place
