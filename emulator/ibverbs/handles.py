"""Checks of the handles that a program gives for the objects of its context."""

from __future__ import annotations

import errno
from collections.abc import Container

from kvlane.errors import VerbsError


def require(handle: int, owned: Container[int], kind: str) -> None:
    """Raise ``VerbsError`` unless the context owns an object that a call uses."""
    if handle not in owned:
        raise VerbsError(f"the {kind} is not one of this context; create it there")


def require_to_destroy(handle: int, owned: Container[int], kind: str) -> None:
    """Fail with ENOENT unless the context owns an object that a call destroys."""
    if handle not in owned:
        raise OSError(errno.ENOENT, f"the {kind} is not one of this context; destroy it only once")


def busy(kind: str) -> OSError:
    """Return the error for the destruction of an object that others use."""
    return OSError(errno.EBUSY, f"the {kind} is in use; destroy the objects that use it first")
