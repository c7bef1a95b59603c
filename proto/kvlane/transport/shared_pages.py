"""Memory that the agent of any session maps, and whose pages never change, so a GPU can pin them.

Other shared memory gets new pages if a stopped agent may still copy into it, which would leave the
GPU on the old ones. This memory is marked as spoiled instead, and its owner takes new memory.
"""

from __future__ import annotations

import ctypes
import os
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.transport.shared_memory import SharedFile, shared_memory


@dataclass(eq=False, slots=True)
class SharedPages:
    """The state of one array of ``new_shared_pages``."""

    file: SharedFile
    before_free: Callable[[int], None]
    is_spoiled: bool = False
    """True once a stopped agent may read or write the pages at any later time."""


_by_address: dict[int, SharedPages] = {}


def new_shared_pages(
    nbytes: int, before_free: Callable[[int], None] = lambda _address: None
) -> NDArray[np.uint8]:
    """Return zeroed memory. After its last array is gone, ``before_free`` gets its address."""
    file = shared_memory(nbytes)
    address = file.mapping.address
    _by_address[address] = SharedPages(file, before_free)
    carrier: Any = (ctypes.c_uint8 * nbytes).from_address(address)
    weakref.finalize(carrier, _free, address).atexit = False
    return np.frombuffer(carrier, np.uint8)


def shared_pages_at(address: int) -> SharedPages | None:
    """Return the state of the array that begins at an address."""
    return _by_address.get(address)


def _free(address: int) -> None:
    pages = _by_address.pop(address)
    pages.before_free(address)
    pages.file.close()


def _keep_from_parent() -> None:
    """A forked child must not write into its parent's transfers."""
    for pages in _by_address.values():
        pages.file.mapping.keep_to_itself(pages.file.fd)
        pages.file.close_file()
        pages.before_free = lambda _address: None


os.register_at_fork(after_in_child=_keep_from_parent)
