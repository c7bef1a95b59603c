"""The memory that this process may still take, by the machine and by its control groups."""

from __future__ import annotations

import re
from pathlib import Path

from kvlane.base.system.processors import control_groups, text_of

_FILES = {
    True: ("memory.max", "memory.current", ""),
    False: ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
}
"""A group's limit, its use, and the prefix in ``memory.stat``; True stands for version 2."""


def numbers_in(path: Path) -> dict[str, int]:
    """Read a file such as /proc/meminfo; kilobytes become bytes."""
    rows = re.findall(r"^(\w+):? +(\d+)( kB)?$", text_of(path), re.MULTILINE)
    return {name: int(number) * (1024 if unit else 1) for name, number, unit in rows}


def memory_left_bytes(root: Path = Path("/")) -> int | None:
    """Return the bytes left, counting cached files as free; None if Linux does not tell."""
    left = [numbers_in(root / "proc/meminfo").get("MemAvailable")]
    for folder, is_unified in control_groups("memory", root):
        *names, prefix = _FILES[is_unified]
        limit, used = (text_of(folder / name) for name in names)
        if limit.isdecimal() and used.isdecimal():
            kinds = numbers_in(folder / "memory.stat")
            cached = sum(kinds.get(f"{prefix}{age}_file", 0) for age in ("active", "inactive"))
            left.append(max(0, int(limit) - int(used) + cached))
    return min((each for each in left if each is not None), default=None)
