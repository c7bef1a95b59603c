"""Where an agent tells of its blocks, and a router that listens there."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from kvlane.events.directory import BlockDirectory
from kvlane.events.reader import EventReader
from tests.support.waiting import wait_until


class Endpoints:
    """One agent's event endpoints, in a folder of the test."""

    def __init__(self, folder: Path) -> None:
        self.news, self.replay = f"ipc://{folder}/news", f"ipc://{folder}/replay"
        self.options = (
            f"--set=events.endpoint={self.news}",
            f"--set=events.replay_endpoint={self.replay}",
            "--set=events.interval_ms=10",
        )

    def reader(self) -> EventReader:
        """A router."""
        return EventReader(self.news, self.replay)


async def seen(reader: EventReader, condition: Callable[[BlockDirectory], bool]) -> None:
    """Follow the agent until something holds."""

    def holds() -> bool:
        reader.update()
        return reader.is_complete and condition(reader.blocks)

    await asyncio.to_thread(wait_until, holds)
