"""A fork must leave the parent's devices whole: their registered pages, and their objects."""

from __future__ import annotations

import ctypes
import logging
import os
import weakref
from typing import Protocol

from kvlane.transport.hardware.binding import Binding

_DISABLED = 0
"""``IBV_FORK_DISABLED``: Linux does not protect registered pages, and libibverbs does not yet."""
_WITHOUT_ARGUMENTS = ctypes.CFUNCTYPE(ctypes.c_int)
_log = logging.getLogger(__name__)


class Inherited(Protocol):
    """A device, as a forked child sees it."""

    def leave_to_parent(self) -> None:
        """Count as closed, and destroy nothing."""


_devices: weakref.WeakSet[Inherited] = weakref.WeakSet()


def protect_pages(binding: Binding) -> None:
    """Keep registered pages in the parent. Before Linux 5.12, its first write after a fork would
    move it to a copy, which the NIC does not see."""
    status = binding.function("ibv_is_fork_initialized")
    if status and _WITHOUT_ARGUMENTS(status)() != _DISABLED:
        return
    if _WITHOUT_ARGUMENTS(binding.function("ibv_fork_init"))():
        _log.warning(
            "libibverbs cannot protect registered memory from forks, because some was registered "
            "before; set RDMAV_FORK_SAFE=1, or use Linux 5.12 or newer"
        )


def protect_objects(device: Inherited) -> None:
    """Keep forked children from destroying a device's objects, which they share with the parent."""
    _devices.add(device)


def _after_in_child() -> None:
    for device in list(_devices):
        # pyverbs destroys an object with its last reference, so this one is never given back.
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(device))
        device.leave_to_parent()
    _devices.clear()


os.register_at_fork(after_in_child=_after_in_child)
