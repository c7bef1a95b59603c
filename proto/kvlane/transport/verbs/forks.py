"""The fork handlers that hold every software device's lock during a fork."""

from __future__ import annotations

import logging
import os
import threading
import weakref
from typing import Protocol

from kvlane.transport.verbs.device_lock import DeviceLock

_log = logging.getLogger(__name__)
PATIENCE_S = 2.0
"""Lock timeout. A thread that holds a device longer may be waiting for the forking thread."""


class ForkedDevice(Protocol):
    """A device without a thread of its own."""

    lock: DeviceLock

    def after_fork_in_child(self) -> None:
        """Close the child's copies of shared resources without disturbing the parent."""


_devices: weakref.WeakSet[ForkedDevice] = weakref.WeakSet()
_held: dict[int, list[DeviceLock]] = {}
"""The locks that each forking thread holds; several threads may fork at once."""


def guard(device: ForkedDevice) -> None:
    """Lock the device during every fork, so that the child gets a consistent copy."""
    _devices.add(device)


def _before() -> None:
    held = _held[threading.get_ident()] = []
    # A fixed lock order keeps two forking threads from deadlocking.
    for device in sorted(_devices, key=id):
        lock = device.lock
        if lock.take_within(PATIENCE_S):
            held.append(lock)
        else:
            _log.warning("the process is forked while another thread holds an emulated NIC")


def _after_in_parent() -> None:
    for lock in reversed(_held.pop(threading.get_ident(), [])):
        lock.give_back()


def _after_in_child() -> None:
    _held.clear()  # each device gets a lock of its own
    for device in list(_devices):
        device.after_fork_in_child()
    _devices.clear()


os.register_at_fork(
    before=_before, after_in_parent=_after_in_parent, after_in_child=_after_in_child
)
