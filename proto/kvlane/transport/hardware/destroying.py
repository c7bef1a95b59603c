"""Destroying the objects of a binding, also after their card was reset or removed.

Linux has then destroyed them all, and refuses each call. libibverbs keeps its own part of a refused
object, unless the user sets ``RDMAV_ALLOW_DISASSOC_DESTROY``. kvlane does not set that, because it
binds every library of the process to a rule for its threads (``ibv_open_device(3)``).
"""

from __future__ import annotations

import ctypes
import errno
import os
from typing import Any

from kvlane.transport.hardware.binding import Binding
from kvlane.transport.hardware.failures import DESTROYING, GONE_ERRNOS, errno_of, failing

_MOST_DEPENDENTS = 1 << 16


def destroy(binding: Binding, what: str, resource: Any) -> bool:
    """Destroy an object. Return False if its device is gone; raise ``VerbsError`` for the rest."""
    with failing(binding, what, DESTROYING):
        try:
            resource.close()
        except (binding.error, OSError) as error:
            if errno_of(error) not in GONE_ERRNOS:
                raise
            _abandon(binding, resource)
            return False
    return True


def close_held_channel(binding: Binding, channel: Any, fd: int) -> None:
    """Close the channel of a completion queue whose destruction a lost device has refused."""
    for _ in range(2):  # pyverbs first tries the queue again
        try:
            channel.close()
        except (binding.error, OSError):
            continue
        return
    _abandon(binding, channel)  # the queue holds it for ever
    os.close(fd)


def close_context(binding: Binding, what: str, context: Any) -> None:
    """Close a device. pyverbs first tries each refused object again, and then forgets it."""
    with failing(binding, what, DESTROYING):
        for _ in range(_MOST_DEPENDENTS):
            try:
                context.close()
            except (binding.error, OSError) as error:
                if errno_of(error) not in (*GONE_ERRNOS, errno.EBUSY):
                    raise
            else:
                return


def _abandon(binding: Binding, resource: Any) -> None:
    """Keep an object of pyverbs for ever, since its finaliser would use the freed context."""
    if binding.keeps_gil:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(resource))
