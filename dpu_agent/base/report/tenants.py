"""The words for a tenant's settings, which its status, its page and its conditions share."""

from __future__ import annotations

from collections.abc import Mapping

from dpu_agent.base.report.units import bytes_text


def settings_text(settings: Mapping[str, str]) -> str:
    """List settings under their names in the agent's file, such as ``stored_bytes 8.0 MiB``."""
    return ", ".join(
        f"{name} {bytes_text(int(value)) if name.endswith('_bytes') else value}"
        for name, value in sorted(settings.items())
    )
