"""Stops a private agent when the process that started it ends."""

from __future__ import annotations

import os
import select
import signal
import sys
import threading


def end_with(owner: int) -> None:
    """Send this process SIGTERM when the process of the pidfd ``owner`` ends, or when standard
    input is closed. This also works while kernels compile."""
    threading.Thread(target=_watch, args=(owner,), name="kvlane-owner", daemon=True).start()


def _watch(owner: int) -> None:
    poller = select.poll()
    poller.register(owner, select.POLLIN)
    # Only the pipe's end is watched; the pidfd covers forked children that hold it open.
    poller.register(sys.stdin.fileno(), 0)
    poller.poll()
    os.kill(os.getpid(), signal.SIGTERM)
