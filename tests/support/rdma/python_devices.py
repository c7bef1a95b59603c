"""The table of verbs for devices that tests write in Python."""

from __future__ import annotations

import ctypes
import itertools
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

import numpy as np

from kvlane.errors import QueueFullError, VerbsError
from kvlane.kernels.native.calls import PROTOTYPE
from kvlane.transport.verbs.calls import FAULT, PostResult, VerbCalls
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC, RecordArray


class Drivable(Protocol):
    """The device methods that ``CallsOfMethods`` needs."""

    def progress(self) -> bool:
        """As ``Device.progress``."""

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        """As ``Device.wait``."""


class CallsOfMethods:
    """A ``VerbCalls`` over Python methods. An exception is saved and becomes ``FAULT``."""

    def __init__(self, device: Drivable) -> None:
        self._device = device
        self._handles = itertools.count(1)
        self._cqs: dict[int, Any] = {}
        self._qps: dict[int, Any] = {}
        self._fault: BaseException | None = None
        self._never_wanted = np.zeros(1, np.int64)
        steps = (self._progress, self._poll_cq, self._post_send, self._post_recv, self._sleep)
        self._entries = [PROTOTYPE(self._guarded(step)) for step in steps]
        addresses = [ctypes.cast(entry, ctypes.c_void_p).value or 0 for entry in self._entries]
        wanted = int(self._never_wanted.ctypes.data)
        self.table = VerbCalls._make([0, wanted, *addresses, 0])
        """Valid as long as this object lives."""

    def add_cq(self, cq: Any) -> int:
        """Register a ``CompletionQueue`` and return its handle."""
        handle = next(self._handles)
        self._cqs[handle] = cq
        return handle

    def add_qp(self, qp: Any) -> int:
        """Register a ``QueuePair`` and return its handle."""
        handle = next(self._handles)
        self._qps[handle] = qp
        return handle

    def forget(self, handle: int) -> None:
        """Remove the handle of a closed queue."""
        self._cqs.pop(handle, None)
        self._qps.pop(handle, None)

    def take_fault(self) -> BaseException | None:
        """Return and clear the first saved exception."""
        fault, self._fault = self._fault, None
        return fault

    def _guarded(self, step: Callable[[int, int, int], int]) -> Callable[[int, int, int, int], int]:
        def entry(_context: int, first: int, second: int, third: int) -> int:
            try:
                return step(first, second, third)
            except QueueFullError:
                return PostResult.QUEUE_FULL
            except KeyError:
                self._fault = self._fault or VerbsError("the queue is closed")
                return FAULT
            except BaseException as error:
                self._fault = self._fault or error
                return FAULT

        return entry

    def _progress(self, _now: int, _second: int, _third: int) -> int:
        return int(self._device.progress())

    def _poll_cq(self, handle: int, out: int, count: int) -> int:
        return int(self._cqs[handle].poll(_records(WC, out, count)))

    def _post_send(self, handle: int, requests: int, count: int) -> int:
        self._qps[handle].post_send(_records(SEND_WR, requests, count))
        return PostResult.POSTED

    def _post_recv(self, handle: int, requests: int, count: int) -> int:
        self._qps[handle].post_recv(_records(RECV_WR, requests, count))
        return PostResult.POSTED

    def _sleep(self, timeout_ns: int, wake_fd: int, _patient: int) -> int:
        self._device.wait(timeout_ns / 1e6, wake_fd)
        return 0


class DeviceOfMethods:
    """Base class of devices written in Python. Their queues get handles from ``methods``."""

    def __init__(self) -> None:
        self.methods = CallsOfMethods(self)

    @property
    def calls(self) -> VerbCalls:
        """The verbs for compiled loops."""
        return self.methods.table

    def hold(self) -> AbstractContextManager[None]:
        """Each call serialises itself, so nothing is held."""
        return nullcontext()

    def take_fault(self) -> BaseException | None:
        """Return and clear the error of a failed function in ``calls``."""
        return self.methods.take_fault()

    def progress(self) -> bool:
        """As ``Device.progress``."""
        raise NotImplementedError

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        """As ``Device.wait``."""
        raise NotImplementedError


def _records(dtype: np.dtype[Any], address: int, count: int) -> RecordArray:
    memory: Any = (ctypes.c_uint8 * (dtype.itemsize * count)).from_address(address)
    return np.frombuffer(memory, dtype).view(np.recarray)
