"""``replay --tier``: build the target of a private agent, and check that this machine has room."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlencode

from dpu_agent.base.report.units import bytes_text
from dpu_agent.base.tier_sizes import (
    DRAM,
    HBM,
    NVME,
    REMOTE,
    TierSize,
    parse_policies,
    parse_tiers,
)
from host_driver.emulated import SCHEME
from kvlane.errors import ConfigError
from kvlane_tools.replay.workload import available_memory_bytes

_PAGE_BYTES = 4096
_SEGMENTS = 8
_SEGMENT_HEADROOM_BYTES = 128 << 10
"""Space that a segment needs beside one block, for headers and alignment."""


def check_has_tiers(target: str, capacity_gib: float | None) -> None:
    """Raise ``ConfigError`` if --tier conflicts with these options."""
    if target != SCHEME:
        raise ConfigError(f"--tier is for --target {SCHEME} alone; {target} has its own tiers")
    if capacity_gib is not None:
        raise ConfigError(f"--capacity-gib duplicates --tier {DRAM}; leave one of them out")


def tiered_target(
    tiers: Sequence[str], policies: Sequence[str], block_bytes: int, undo: ExitStack
) -> str:
    """Return an ``emulated:`` target with these tiers. ``undo`` removes any temporary folder."""
    sizes = {tier.name: tier for tier in parse_tiers(tiers)}
    if REMOTE in sizes:
        raise ConfigError(f"--tier {REMOTE} exists only in virtual time; add --virtual or omit it")
    if DRAM not in sizes:
        raise ConfigError(
            f"an agent needs a {DRAM} tier; add --tier {DRAM}=SIZE, upper tiers first"
        )
    policy_of = parse_policies(policies, list(sizes))
    options = {
        "capacity": str(_memory_bytes(sizes[DRAM], block_bytes)),
        "block_bytes": str(block_bytes),
        "policy": policy_of[DRAM],
    }
    if HBM in sizes:
        nbytes = _memory_bytes(sizes[HBM], block_bytes)
        options |= {"hbm": str(nbytes), "hbm_policy": policy_of[HBM]}
    if NVME in sizes:
        options |= _nvme_options(sizes[NVME], policy_of[NVME], block_bytes, undo)
    return f"{SCHEME}?{urlencode(options)}"


def _memory_bytes(tier: TierSize, block_bytes: int) -> int:
    name = tier.name
    if tier.place:
        raise ConfigError(
            f"--tier {name}: memory takes no folder {tier.place!r}; write {name}=SIZE"
        )
    if tier.capacity_bytes < block_bytes:
        raise ConfigError(
            f"--tier {name}: {tier.capacity_bytes} bytes are less than one block of {block_bytes}; "
            f"enlarge it, or lower --block-bytes"
        )
    return tier.capacity_bytes


def _nvme_options(tier: TierSize, policy: str, block_bytes: int, undo: ExitStack) -> dict[str, str]:
    least = -(-(block_bytes + _SEGMENT_HEADROOM_BYTES) // _PAGE_BYTES) * _PAGE_BYTES
    if tier.capacity_bytes < _SEGMENTS * least:
        raise ConfigError(
            f"--tier {NVME}: {tier.capacity_bytes} bytes are too few for {_SEGMENTS} files of "
            f"blocks of {block_bytes}; give it {_SEGMENTS * least} or more"
        )
    kept = {} if tier.place else {"nvme_write_out_ms": "0"}
    place = tier.place or undo.enter_context(tempfile.TemporaryDirectory(prefix="kvlane-replay-"))
    return kept | {
        "nvme": place,
        "nvme_capacity": str(tier.capacity_bytes),
        "nvme_policy": policy,
    }


def lacking_room(tiers: Sequence[TierSize]) -> str:
    """Describe the memory or disk space that this machine lacks for the tiers; empty if none."""
    memory = sum(tier.capacity_bytes for tier in tiers if tier.name != NVME)
    available = available_memory_bytes()
    if memory > available:
        return f"{bytes_text(memory)} of memory, where {bytes_text(available)} are free"
    for tier in tiers:
        places = (tier.place or tempfile.gettempdir()).split(":") if tier.name == NVME else []
        for folder in filter(Path.is_dir, map(Path, places)):  # the agent reports missing ones
            reusable = sum(path.stat().st_size for path in folder.glob("segment-*"))
            free = shutil.disk_usage(folder).free + reusable
            if tier.capacity_bytes > free:
                size = bytes_text(tier.capacity_bytes)
                return f"{size} of files in {folder}, where {bytes_text(free)} are free"
    return ""
