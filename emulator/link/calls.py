"""A link as a table of function addresses, which the NIC's compiled loop calls."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple, Protocol

from emulator.wire.frames import Burst, BurstRecord, Link
from kvlane.kernels.native.calls import Callbacks
from kvlane.kernels.native.records import Address


class LinkCalls(NamedTuple):
    """Function addresses (``kvlane.kernels.native.calls``). A burst is ``Burst.address``,
    unused arguments are 0, and a negative result means that an exception was saved."""

    context: int
    """First argument of every function."""
    send: int
    """(context, burst) -> number of leading frames accepted."""
    receive: int
    """(context, empty burst, now in ns) -> number of frames received."""
    next_release: int
    """(context, now in ns) -> ``Link.next_release`` or 0. The address is 0 if never needed.
    The function must ignore the context, because a ``LinkCover`` passes its own."""


class CompiledLink:
    """A link with its own table, which is valid as long as the link lives."""

    calls: LinkCalls


class GatedLink(ABC):
    """A link whose table calls its Python methods only for the bursts that need them."""

    @abstractmethod
    def gated_calls(self, bursts: tuple[Burst, ...], callbacks: Callbacks) -> LinkCalls:
        """Return a table as ``calls_of`` does. It replaces the link's earlier ones."""


class LinkCover(Protocol):
    """A compiled wrapper that a running NIC can put around its link."""

    def cover(self, link: Link, tx: Burst, rx: Burst, callbacks: Callbacks) -> LinkCalls:
        """Return the functions that send ``tx`` and fill ``rx`` through this layer."""

    def counters(self) -> dict[str, int]:
        """Return the layer's counters, whose names begin with ``link_``."""


def calls_of(link: Link, bursts: tuple[Burst, ...], callbacks: Callbacks) -> LinkCalls:
    """Return a compiled link's table, or build a slower one that calls the link's methods. That one
    accepts only ``bursts``; ``callbacks`` saves its exceptions and must outlive it."""
    if isinstance(link, CompiledLink):
        return link.calls
    if isinstance(link, GatedLink):
        return link.gated_calls(bursts, callbacks)
    return method_calls(link, bursts, callbacks)


def method_calls(link: Link, bursts: tuple[Burst, ...], callbacks: Callbacks) -> LinkCalls:
    """Return a table that calls the link's methods. Its functions ignore the context."""
    by_address = {burst.address: burst for burst in bursts}

    def send(_context: int, burst: Address[BurstRecord], _second: int, _third: int) -> int:
        return link.send(by_address[burst])

    def receive(_context: int, burst: Address[BurstRecord], now: int, _third: int) -> int:
        return link.receive(by_address[burst], now)

    def next_release(_context: int, now: int, _second: int, _third: int) -> int:
        return link.next_release(now) or 0

    return LinkCalls(0, *(callbacks.add(step) for step in (send, receive, next_release)))
