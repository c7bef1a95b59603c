"""The release of kvlane that is installed."""

from __future__ import annotations

from functools import cache
from importlib import metadata


@cache
def installed_release() -> str:
    """The version, such as 0.1.0; ``unknown`` in a checkout that is not installed."""
    try:
        return metadata.version("kvlane")
    except metadata.PackageNotFoundError:
        return "unknown"
