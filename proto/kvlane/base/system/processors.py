"""The number of processors that this process may keep busy.

A container usually gets a time quota on all processors. One thread per processor would spend the
quota early in each period, and all threads would then be throttled together.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

_MOUNT_ESCAPES = {"\\040": " ", "\\011": "\t", "\\012": "\n", "\\134": "\\"}


@dataclass(frozen=True, slots=True)
class _Hierarchy:
    """A tree of control groups."""

    mounted_root: str
    """The group that the mount point shows, as groups are named in ``/proc/self/cgroup``."""
    mount_point: str
    is_unified: bool
    """Version 2; else the hierarchy of version 1 that has the wanted controller."""


def usable_processors(root: Path = Path("/")) -> int:
    """Return the smaller of affinity and cgroup quota, rounded down, but at least 1. ``root``
    contains ``/proc`` and the control groups."""
    runs_on = len(os.sched_getaffinity(0))
    quotas = (_limit(*group) for group in control_groups("cpu", root))
    granted = min((quota for quota in quotas if quota is not None), default=float(runs_on))
    return max(1, min(runs_on, int(granted)))


def control_groups(controller: str, root: Path) -> Iterator[tuple[Path, bool]]:
    """Yield the folders of this process's groups and their ancestors, with True for version 2."""
    mounted = _hierarchies(text_of(root / "proc/self/mountinfo"), controller)
    hierarchies = {each.is_unified: each for each in mounted}
    for line in text_of(root / "proc/self/cgroup").splitlines():
        _, controllers, group = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        hierarchy = hierarchies.get(not controllers)
        if hierarchy is None:
            continue
        for folder in _folders(root, hierarchy, group):
            yield folder, hierarchy.is_unified


def _hierarchies(mountinfo: str, controller: str) -> Iterator[_Hierarchy]:
    """Yield the mounted hierarchies; proc(5) describes the format."""
    for line in mountinfo.splitlines():
        place, _, kind = line.partition(" - ")
        file_system, _, options = kind.partition(" ")
        mounted_root, mount_point = map(_unescaped, place.split()[3:5])
        if file_system == "cgroup2":
            yield _Hierarchy(mounted_root, mount_point, True)
        elif file_system == "cgroup" and controller in options.split()[-1].split(","):
            yield _Hierarchy(mounted_root, mount_point, False)


def _unescaped(path: str) -> str:
    for escape, character in _MOUNT_ESCAPES.items():
        path = path.replace(escape, character)
    return path


def _folders(root: Path, hierarchy: _Hierarchy, group: str) -> Iterator[Path]:
    """Yield the folder of a group and of each visible ancestor."""
    top = root / hierarchy.mount_point.lstrip("/")
    try:
        inside = Path(group).relative_to(hierarchy.mounted_root)
    except ValueError:
        # The group is outside the mount, so only the mount's own limit is visible.
        inside = Path()
    yield from (top / each for each in (inside, *inside.parents))


def _limit(folder: Path, is_unified: bool) -> float | None:
    """Return a group's quota divided by its period; a quota of "max" or -1 is no limit."""
    files = ["cpu.max"] if is_unified else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
    match " ".join(text_of(folder / file) for file in files).split():
        case [quota, period] if quota.isdecimal() and period.isdecimal() and int(period) > 0:
            return int(quota) / int(period)
    return None


def text_of(path: Path) -> str:
    """Return a system file's stripped text, or "" if it is unreadable."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""


def thread_times_ns(pid: int) -> dict[int, int]:
    """Return the processor time of each thread of a process, by its id."""
    texts = {int(e.name): text_of(e / "schedstat") for e in Path(f"/proc/{pid}/task").iterdir()}
    return {thread: int(text.split()[0]) for thread, text in texts.items() if text}


def keep_apart(index: int, threads: int) -> None:
    """Give the calling thread its share of the processors, as number ``index`` of ``threads``.

    Linux often leaves threads that wake each other on one processor, which halves their rate.
    """
    processors = sorted(os.sched_getaffinity(0))
    if threads <= len(processors):
        with suppress(OSError):
            os.sched_setaffinity(0, processors[index::threads])
