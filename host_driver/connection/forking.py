"""A forked child leaves inherited connections to its parent.

Threads, credits and registered memory of a connection are the parent's. So in the child each call
on it fails with an error that says so, closing it does nothing, and ``connect`` makes a new one.
"""

from __future__ import annotations

import os
import weakref
from typing import Protocol

from kvlane.errors import SessionError


class Owned(Protocol):
    """An object that belongs to the process that made it."""

    def leave_to_parent(self) -> None:
        """In a forked child: touch nothing that the parent uses, and wait for none of its locks."""


_owned: weakref.WeakSet[Owned] = weakref.WeakSet()


def belongs_to_this_process(owned: Owned) -> None:
    """Register an object, so that forked children call its ``leave_to_parent``."""
    _owned.add(owned)


def why_left() -> str:
    """The text of the errors that calls in a forked child end with."""
    return (
        f"this connection belongs to process {os.getppid()}, of which this process is a fork; "
        f"connect again here, after the fork"
    )


def stays_in_its_process() -> SessionError:
    """The error of pickling or copying a connection."""
    return SessionError(
        "a connection can be neither copied nor passed to another process; pass target, namespace "
        "and settings, and connect there"
    )


def _after_in_child() -> None:
    for owned in list(_owned):
        owned.leave_to_parent()
    _owned.clear()


os.register_at_fork(after_in_child=_after_in_child)
