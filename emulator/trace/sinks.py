"""Destinations for trace events."""

from __future__ import annotations

import json
from typing import Protocol

from emulator.trace.events import Event
from emulator.trace.record_file import FileTarget, RecordFile


class Sink(Protocol):
    """Receives events. A sink must not raise, because it is called during packet processing."""

    def __call__(self, event: Event) -> None:
        """Take an event."""

    def close(self) -> None:
        """Close the sink; it may ignore later events."""


class JsonLines:
    """A sink that writes one JSON object per line to a file."""

    def __init__(self, target: FileTarget) -> None:
        self._file = RecordFile(target)

    def __call__(self, event: Event) -> None:
        """Write an event."""
        self._file.append(json.dumps(event.as_record(), separators=(",", ":")).encode() + b"\n")

    def close(self) -> None:
        """Close the file."""
        self._file.close()
