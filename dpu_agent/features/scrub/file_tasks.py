"""The tasks that mend the agent's own files: the scrub and the rebuild."""

from __future__ import annotations

import asyncio
from pathlib import Path

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.base.durable_files import sync_directory
from dpu_agent.features.backup.checkpoint import AgentParts
from dpu_agent.features.conversations.catalogue import remove_copy
from dpu_agent.segments.requests import Advance
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import KeyArray
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import ConfigError

UNRESTORED = "unrestored"
"""This file marks new directories until a restore has ended, so that a kill makes it go on."""


def scrub(parts: AgentParts, log: SegmentLog, advance: Advance) -> TaskOutcome:
    """Check and mend the log, the catalogue and the mirrored files. The caller judges damage."""
    counts = log.scrub(advance, lambda keys: parts.on_loop(_renew(parts, key_rows(keys))))
    counts["repaired_catalogues"] = parts.in_ledger(parts.keeper.ledger.catalogue.scrub)
    lost = _lost_paths(log)
    counts["repaired_mirrors"] = sum(file.scrub(lost) for file in parts.mirrored.each)
    notes = _lost_directories(log)
    return TaskOutcome(figures=counts, notes=notes, is_flawed=bool(notes))


async def _renew(parts: AgentParts, keys: KeyArray) -> None:
    """Write damaged blocks again from memory. Promoting the others drops them, for a restore."""
    assert parts.tiers.lower is not None
    async for rows, slots in (blocks := parts.keeper.blocks).pinned_pieces(keys):
        try:
            await asyncio.wrap_future(parts.tiers.lower.renew(keys[rows]))
        finally:
            blocks.unpin(slots)


def rebuild(parts: AgentParts, log: SegmentLog, advance: Advance) -> TaskOutcome:
    """Fill the lost directories that can be opened."""
    if (stripes := log.stripes) is None:
        raise ConfigError("this agent's files have no parity; see nvme.parity")

    def prepare(path: Path) -> None:
        remove_copy(path)
        (path / UNRESTORED).unlink(missing_ok=True)
        for file in parts.mirrored.each:
            file.add_folder(path)
        sync_directory(path)

    filled, unreadable = stripes.rebuild(prepare, advance)
    log.revive()
    flaws = _lost_directories(log)
    flaws += [f"{unreadable} stripes were unreadable; run a scrub."] * bool(unreadable)
    advice = "A rebuild checks no checksum; run `kvlane storage scrub`."
    figures = {"rebuilt_directories": len(filled), "unreadable_stripes": unreadable}
    return TaskOutcome(
        figures=figures, notes=flaws or [advice] * bool(filled), is_flawed=bool(flaws)
    )


def _lost_paths(log: SegmentLog) -> dict[Path, str]:
    """Return the directories for which parity stands in, each with its cause."""
    if log.stripes is None:
        return {}
    directories = log.stripes.directories
    return {directories.paths[at]: cause for at, cause in directories.lost.items()}


def _lost_directories(log: SegmentLog) -> list[str]:
    remedy = REMEDIES["parity_degraded"]
    return [f"{path} {cause}; {remedy}." for path, cause in _lost_paths(log).items()]
