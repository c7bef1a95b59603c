"""Waiting for processes that are not children of the test."""

from __future__ import annotations

import os
import select

from kvlane.base.system.descriptors import pidfd_open

_PATIENCE_MS = 60_000


def has_ended(pid: int) -> bool:
    """Wait for the end of a process; False when that does not come."""
    try:
        descriptor = pidfd_open(pid)
    except ProcessLookupError:
        return True
    try:
        poller = select.poll()
        poller.register(descriptor, select.POLLIN)
        return bool(poller.poll(_PATIENCE_MS))
    finally:
        os.close(descriptor)
