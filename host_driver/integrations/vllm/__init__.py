"""``KvlaneConnector`` keeps vLLM's KV cache in an agent; see docs/engines.md.

The ``scheduler`` looks prompts up and sends each ``worker`` a plan of loads and saves, which run in
background threads. ``KvlaneTier`` is the other way in: a secondary ``tier`` below vLLM's own
offloading to the CPU. docs/internals/vllm.md has the map.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from host_driver.integrations.releases import VLLM

__all__ = ["KvlaneConnector", "KvlaneTier"]
_MODULES = {
    "KvlaneConnector": "host_driver.integrations.vllm.connector",
    "KvlaneTier": "host_driver.integrations.vllm.tier.manager",
}


def __getattr__(name: str) -> Any:
    """Import both lazily, so that the other modules work without vLLM."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    with VLLM.fitting():
        return getattr(import_module(_MODULES[name]), name)
