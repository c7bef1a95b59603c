"""The asynchronous events of an open device (``ibv_get_async_event(3)``)."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable

from kvlane.transport.verbs.enums import EventType
from kvlane.transport.verbs.structs import IbvAsyncEvent

_GET = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_int64, ctypes.POINTER(IbvAsyncEvent))
_ACKNOWLEDGE = ctypes.CFUNCTYPE(None, ctypes.POINTER(IbvAsyncEvent))
_MOST_AT_ONCE = 1024
_FAILURES: dict[int, str] = {
    EventType.CQ_ERR: "has overrun a completion queue",
    EventType.DEVICE_FATAL: "has had a fatal error",
}
_INCIDENTS: dict[int, str] = {
    EventType.PORT_ERR: "has gone down",
    EventType.QP_FATAL: "has had a fatal error in a queue pair",
    EventType.QP_REQ_ERR: "has got an invalid request from a peer",
    EventType.QP_ACCESS_ERR: "has refused a peer's access to memory",
}


class AsyncEvents:
    """The events of one port. The caller holds the lock of the device's binding."""

    def __init__(self, context: int, fd: int, port: int, function: Callable[[str], int]) -> None:
        self._context, self._fd, self._port = context, fd, port
        self._get = _GET(function("ibv_get_async_event"))
        self._acknowledge = _ACKNOWLEDGE(function("ibv_ack_async_event"))
        self.failure = ""
        """The first event after which the device cannot be used; it stays."""
        self.count = 0
        """The events so far. Any may have changed the port's addresses."""

    def take(self) -> str:
        """Take the waiting events without blocking; return the last incident, or an empty text."""
        os.set_blocking(self._fd, False)
        incident, event = "", IbvAsyncEvent()
        for _ in range(_MOST_AT_ONCE):
            event.element = self._port
            if self._get(self._context, event):
                break
            self._acknowledge(event)  # or destroying its queue would wait for ever
            self.count += 1
            kind = event.event_type
            if kind == EventType.PORT_ERR and event.element & 0xFFFFFFFF != self._port:
                continue
            self.failure = self.failure or _FAILURES.get(kind, "")
            incident = _INCIDENTS.get(kind, incident)
        return incident
