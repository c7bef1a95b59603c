"""Code that agent and driver share: errors, limits, keys, capsules, verbs and the control API."""

from importlib import import_module
from typing import TYPE_CHECKING

__version__: str


def _look_up_version(name: str) -> object:
    """Read the version on first use, because the installation's metadata is slow to import."""
    if name != "__version__":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module("kvlane.base.system.release").installed_release()


if not TYPE_CHECKING:  # a type checker would accept any name
    __getattr__ = _look_up_version
