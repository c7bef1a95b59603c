"""Base classes of pyverbs objects. An object closes once, after its dependents."""

from __future__ import annotations

import errno
import logging
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any, ClassVar, NoReturn

from emulator.devices import fabric
from emulator.devices.errors import errors_as
from emulator.devices.event_queue import EventQueue
from emulator.pyverbs._strict import Removal
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError, PyverbsUserError
from kvlane.errors import VerbsError

_KEY_TAG_MASK = 0xFF
_NO_INDEX = -1


def inc_rkey(rkey: int) -> int:
    """The next key of a memory window: its lowest byte counts up, the rest names the window."""
    return (rkey & ~_KEY_TAG_MASK) | ((rkey + 1) & _KEY_TAG_MASK)


def PyverbsRDMAErrno(msg: str, code: int = errno.EINVAL) -> PyverbsRDMAError:  # noqa: N802
    """An error with the errno of the call that failed."""
    return PyverbsRDMAError(msg, code)


def not_supported(what: str) -> NoReturn:
    """Raise ``EOPNOTSUPP``, as a real device does for a feature that it lacks."""
    raise PyverbsRDMAError(f"{what}: the emulated device does not support it", errno.EOPNOTSUPP)


verbs_errors = partial(errors_as, PyverbsRDMAError)
"""Converts errors of the transport engine to ``PyverbsRDMAError`` with a message and an errno."""


@contextmanager
def explained(failed: str) -> Iterator[None]:
    """Do as ``verbs_errors``, and convert an ``OSError`` too. The reason joins the message."""
    try:
        with verbs_errors(failed):
            try:
                yield
            except VerbsError as error:
                raise OSError(errno.EINVAL, str(error)) from error
    except OSError as error:
        raise PyverbsRDMAError(f"{failed}: {error.strerror}", error.errno or errno.EIO) from error


def next_event[T](queue: EventQueue[T], failed: str) -> T:
    """Wait for an event; an empty non-blocking queue fails with ``EAGAIN``."""
    try:
        return queue.get()
    except BlockingIOError as error:
        raise PyverbsRDMAError(failed, errno.EAGAIN) from error


class PyverbsObject:
    """Root of all objects of pyverbs."""

    @cached_property
    def logger(self) -> logging.Logger:
        """The logger of this class."""
        return logging.getLogger(type(self).__name__)

    def set_log_level(self, val: int | str) -> None:
        """Set the level of this class's logger."""
        self.logger.setLevel(val)


class PyverbsCM(PyverbsObject):
    """A context manager that holds a device resource.

    A subclass sets ``_kind``, which decides when parents close it, and overrides ``close``. That
    method must be safe to call twice, and after ``__init__`` has failed.
    """

    _kind: ClassVar[str] = ""

    def __enter__(self) -> Any:
        return self

    def __exit__(self, exc_type: object, exc_value: object, traceback: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the resource; closing again does nothing."""

    def __del__(self) -> None:
        fabric.finalize(self)


class Dependents:
    """Weak references to objects that must close before their parent, by kind in ``order``."""

    def __init__(self, *order: str) -> None:
        self._sets: dict[str, weakref.WeakSet[PyverbsCM]] = {
            kind: weakref.WeakSet() for kind in order
        }

    def add(self, dependent: PyverbsCM) -> None:
        """Remember a dependent under its kind."""
        self._sets[dependent._kind].add(dependent)

    def remove(self, dependent: PyverbsCM) -> None:
        """Forget a dependent that has gone, or moved, on its own."""
        self._sets[dependent._kind].discard(dependent)

    def of_kind(self, kind: str) -> list[PyverbsCM]:
        """Return the live dependents of one kind."""
        return list(self._sets[kind])

    def close(self) -> None:
        """Close all, kind after kind."""
        for dependents in self._sets.values():
            while dependents:
                try:
                    dependent = dependents.pop()
                except KeyError:  # the last one has just been collected
                    break
                dependent.close()


class Parent(PyverbsCM):
    """An object that other objects depend on."""

    _dependents: Dependents

    def add_ref(self, obj: PyverbsCM) -> None:
        """Register ``obj`` to be closed before this object."""
        self._dependents.add(obj)


class DeviceQueue(Parent):
    """A QP, CQ or SRQ, which has a record in the transport engine."""

    _noun: ClassVar[str]
    _index = _NO_INDEX
    removal: Removal

    @property
    def is_open(self) -> bool:
        """Whether the queue has a record."""
        return self._index != _NO_INDEX

    @property
    def index(self) -> int:
        """The index of the queue's record; raises if the queue is closed."""
        if self._index == _NO_INDEX:
            raise PyverbsUserError(f"the {self._noun} is closed")
        return self._index

    def close(self) -> None:
        """Close the dependents, then the queue, which accesses no memory afterwards."""
        if self.is_open:
            self._dependents.close()
            self.removal.refuse_destruction(f"Failed to destroy the {self._noun}")
            index, self._index = self._index, _NO_INDEX
            self._destroy(index)

    def _destroy(self, index: int) -> None:
        raise NotImplementedError
