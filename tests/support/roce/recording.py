"""A sink for the NIC's trace events that tests can search."""

from __future__ import annotations

from emulator.trace.events import Event, QpEvent


class Recording:
    """A sink that keeps events in memory."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def __call__(self, event: Event) -> None:
        """Keep an event."""
        self.events.append(event)

    def close(self) -> None:
        """There is nothing to close; the events stay."""

    def of[E: Event](self, kind: type[E], *, qpn: int | None = None) -> list[E]:
        """Events of a kind in their order, of all queue pairs or of one."""
        found = [event for event in self.events if isinstance(event, kind)]
        if qpn is None:
            return found
        return [event for event in found if isinstance(event, QpEvent) and event.qpn == qpn]

    def only[E: Event](self, kind: type[E], *, qpn: int | None = None) -> E:
        """Return the only event of a kind; raise ``AssertionError`` unless there is exactly one."""
        found = self.of(kind, qpn=qpn)
        if len(found) != 1:
            raise AssertionError(f"expected one {kind.__name__}, found {len(found)}: {found}")
        return found[0]

    def clear(self) -> None:
        """Discard all events."""
        self.events.clear()
