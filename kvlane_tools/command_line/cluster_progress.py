"""The progress of a member's drain and repair, in words."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from rich.console import Console

from dpu_agent.base.report.units import duration_text
from host_driver.cluster import ClusterClient
from kvlane.errors import KvlaneError

_LOOK_EVERY_S = 1.0


def drain_text(figures: Mapping[str, float]) -> str:
    """Describe the running or the last drain; empty without one."""
    if figures.get("drain_running"):
        return f"running; {_remaining_text(figures, 'drain')}"
    if figures.get("drain_finished"):
        return (
            "finished; {drain_handed_blocks:,.0f} blocks handed over; left: "
            "{drain_left_blocks:,.0f} blocks ({drain_left_persistent_blocks:,.0f} persistent), "
            "{drain_left_conversations:,.0f} conversations"
        ).format_map(figures)
    return "failed; see the agent's log, and drain again" if figures.get("drain_failed") else ""


def repair_text(figures: Mapping[str, float]) -> str:
    """Describe the running repair; empty without one."""
    if figures.get("repair_remaining_blocks"):
        return f"running; {_remaining_text(figures, 'repair')}"
    return "running" if figures.get("repairing") else ""


def _remaining_text(figures: Mapping[str, float], work: str) -> str:
    blocks, seconds = figures[f"{work}_remaining_blocks"], figures[f"{work}_remaining_seconds"]
    time_text = f", about {duration_text(1000 * math.ceil(seconds))}" if seconds else ""
    return f"{blocks:,.0f} blocks to go{time_text}"


@contextmanager
def showing_drain(client: ClusterClient) -> Iterator[None]:
    """Show an agent's drain on standard error meanwhile, if that is a terminal."""
    if not (console := Console(stderr=True)).is_terminal:
        yield
        return
    ended = threading.Event()

    def follow() -> None:
        while not ended.wait(_LOOK_EVERY_S):
            with suppress(KvlaneError):  # the drain's own call reports a lost agent
                line.update(f"drain {drain_text(client.view().figures)}")

    with console.status("drain") as line:
        (follower := threading.Thread(target=follow, name="drain progress")).start()
        try:
            yield
        finally:
            ended.set()
            follower.join()
