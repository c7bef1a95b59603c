"""The actions that kvlane follows among a request's ``kv_hints``, which any client can send."""

from __future__ import annotations

from typing import Any

_PROTOCOL = "0.1"
_SKIP_LOAD = "kvlane.skip_load", "1.0"
"""An action's type and version. ``kv.fetch`` names another engine's memory, and needs no action
here: all replicas find their pages in the agent."""


def skips_load(extra_info: Any) -> bool:
    """Whether the request of a lookup asks that its prompt be computed."""
    hints = (getattr(extra_info, "extra_info", None) or {}).get("kv_hints")
    if hints is None or hints.protocol_version != _PROTOCOL:
        return False
    return any((each.action_type, each.action_version) == _SKIP_LOAD for each in hints.actions)
