"""The fork handlers that hold numba's lock during a fork.

A child that is forked while another thread holds this lock could never load a kernel. A thread may
load a kernel while it holds any other lock, so a fork must take this lock last. Python runs the
handler that was registered first as the last, and modules with kernels import this one first.
"""

from __future__ import annotations

import os
import threading

from numba.core.compiler_lock import global_compiler_lock

PATIENCE_S = 2.0
"""Longest time that a fork waits for a thread that compiles or loads a kernel."""

_holders: set[int] = set()
"""The forking threads that hold numba's lock."""


def _before() -> None:
    if global_compiler_lock._lock.acquire(timeout=PATIENCE_S):
        _holders.add(threading.get_ident())


def _after_in_parent() -> None:
    if threading.get_ident() in _holders:
        _holders.remove(threading.get_ident())
        global_compiler_lock._lock.release()


def _after_in_child() -> None:
    _holders.clear()
    global_compiler_lock._lock = threading.RLock()


def guard_compiler() -> None:
    """Register the handlers; ``kvlane.kernels.jit`` does so when it is imported."""
    os.register_at_fork(
        before=_before, after_in_parent=_after_in_parent, after_in_child=_after_in_child
    )
