"""The two ways to set a device up: through pyverbs, or through libibverbs alone."""

from __future__ import annotations

import ctypes
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from kvlane.errors import ConfigError
from kvlane.transport.hardware import libibverbs, pointers

_PACKAGES = "`apt install libibverbs1 ibverbs-providers`, or `dnf install libibverbs`"
_log = logging.getLogger(__name__)


def _address_in(library: ctypes.CDLL, name: str) -> int:
    """Return the address of a library's function, or 0."""
    return ctypes.cast(getattr(library, name, 0), ctypes.c_void_p).value or 0


def _system_function(name: str) -> int:
    return _address_in(libibverbs.library(), name)


def _function_behind(module: Any, name: str) -> int:
    """Find a function as the loader does for a module of pyverbs, whose wheel carries a libibverbs
    of its own: first among the preloaded libraries, then among the module's."""
    return _address_in(ctypes.CDLL(None), name) or _address_in(ctypes.CDLL(module.__file__), name)


@dataclass(frozen=True, slots=True)
class Binding:
    """The untyped modules of pyverbs, or their like. Each device loads them anew, so they can be
    substituted."""

    addr: Any
    cq: Any
    device: Any
    mr: Any
    pd: Any
    qp: Any
    wr: Any
    error: type[Exception]
    """The base class of the modules' exceptions."""
    function: Callable[[str], int] = _system_function
    """Returns the address of a function of the libibverbs behind the modules, or 0."""
    keeps_gil: bool = False
    """Whether the modules' calls stop all other Python threads."""


def load_library() -> Binding:
    """Load the system's libibverbs; ``ConfigError`` tells how to get it."""
    try:
        libibverbs.library()
    except OSError as error:
        raise ConfigError(
            f"libibverbs cannot be loaded ({error}); install it with {_PACKAGES}, or set verbs: "
            f"emulator"
        ) from error
    own = libibverbs
    return Binding(addr=own, cq=own, device=own, mr=own, pd=own, qp=own, wr=None, error=OSError)


@contextmanager
def _logging_kept() -> Iterator[None]:
    """The import of pyverbs calls ``logging.basicConfig``, which does nothing beside a handler."""
    logging.root.addHandler(handler := logging.NullHandler())
    try:
        yield
    finally:
        logging.root.removeHandler(handler)


def load_binding() -> Binding:
    """Import pyverbs, or load libibverbs alone if this Python has none."""
    try:
        with _logging_kept():
            from pyverbs import addr, cq, device, mr, pd, qp, wr
            from pyverbs.pyverbs_error import PyverbsError
    except ImportError as error:
        if isinstance(error, ModuleNotFoundError) and error.name == "pyverbs":
            _log.info("pyverbs is not installed, so libibverbs is called directly")
            return load_library()
        raise ConfigError(
            f"verbs: pyverbs cannot be loaded ({error}); it needs libibverbs of its own release "
            f"({_PACKAGES}); or set verbs: ibverbs, which needs no pyverbs"
        ) from error
    # The emulator's pyverbs has no library behind it, and brings these functions itself.
    emulated = getattr(device, "c_function", None)
    function = emulated or partial(_function_behind, cq)
    return Binding(addr, cq, device, mr, pd, qp, wr, PyverbsError, function, emulated is None)


def open_channel(binding: Binding, context: Any) -> tuple[Any, int]:
    """Open a completion channel for one queue; return it and its non-blocking descriptor."""
    channel = binding.cq.CompChannel(context)
    try:
        _, found = pointers.channel_of(channel, pointers.context_of(context)[0])
        os.set_blocking(found.fd, False)
    except BaseException:
        channel.close()
        raise
    return channel, found.fd
