"""The identity of this machine."""

from __future__ import annotations

from pathlib import Path


def linux_boot_id() -> str:
    """Return the id that Linux draws at each boot, and shows to all containers; empty if hidden."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""
