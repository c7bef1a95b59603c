"""Views: a thread works straight on a peer's mapped memory, without the device's lock.

A view is an announced access, like a copy. So a peer that closes a region or its queue pair waits
for the view, and this device waits for its views before it unmaps anything.
"""

from __future__ import annotations

import ctypes
import itertools
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import numpy as np

from emulator.driving._sleep_kernels import store_word
from emulator.pcie import layout
from emulator.pcie._access_kernels import open_view
from kvlane.verbs.protocols import RemoteRange

_READABLE, _WRITABLE = 0x100, 0x200
"""``PyBUF_READ`` and ``PyBUF_WRITE`` of Python's C API."""
_memory_at = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)(
    ("PyMemoryView_FromMemory", ctypes.pythonapi)
)


class Views:
    """A device's views. Each has a lock, and a word in every channel."""

    def __init__(self, context: int) -> None:
        self._context = context
        self._locks = [threading.Lock() for _ in range(layout.MAX_VIEWS)]
        self._marks = itertools.count(1, 2)
        self._bytes = [0] * layout.MAX_VIEWS

    @property
    def viewed_bytes(self) -> int:
        """The bytes of all views so far."""
        return sum(self._bytes)

    @contextmanager
    def open(
        self, qp: int, sources: Sequence[RemoteRange], targets: Sequence[RemoteRange]
    ) -> Iterator[list[memoryview] | None]:
        """See ``ViewingQueuePair.view``."""
        ranges = [*sources, *targets]
        nbytes = sum([length for _, _, length in ranges])
        free = (number for number, lock in enumerate(self._locks) if lock.acquire(blocking=False))
        if nbytes > layout.VIEW_BYTES or (number := next(free, None)) is None:
            yield None
            return
        word = 0
        try:
            table = np.array([(len(sources), len(ranges), 0), *ranges], np.uint64)
            word = open_view(self._context, qp, number, next(self._marks), table.ctypes.data)
            self._bytes[number] += nbytes if word else 0
            yield _buffers(table[1:].tolist(), len(sources)) if word else None
        finally:
            if word:
                store_word(word, 0)
            self._locks[number].release()

    @contextmanager
    def closed(self) -> Iterator[None]:
        """Wait for the open views, and refuse new ones meanwhile."""
        with ExitStack() as held:
            for lock in self._locks:
                held.enter_context(lock)
            yield


def _buffers(ranges: list[list[int]], sources: int) -> list[memoryview]:
    return [
        _memory_at(address, nbytes, _READABLE if index < sources else _WRITABLE)
        for index, (address, _, nbytes) in enumerate(ranges)
    ]
