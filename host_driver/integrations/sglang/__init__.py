"""``KvlaneHiCache`` keeps the storage of SGLang's HiCache in an agent; see docs/engines.md."""

from __future__ import annotations

from typing import Any

__all__ = ["KvlaneHiCache"]


def __getattr__(name: str) -> Any:
    """Import the backend lazily, so that the other modules work without SGLang."""
    if name != "KvlaneHiCache":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from host_driver.integrations.sglang.backend import KvlaneHiCache

    return KvlaneHiCache
