"""Compile a user's numba function as a custom step."""

from __future__ import annotations

import functools
from typing import Any

import numba

from kvlane.errors import ConfigError


@functools.cache
def compiled(function: Any) -> Any:
    """Return a numba function for the three arrays that releases the GIL; any other as it is."""
    if not hasattr(function, "targetoptions"):
        return function
    given = numba.types.Array(numba.uint8, 1, "C", readonly=True)
    options = function.targetoptions | {"nogil": True, "locals": function.locals}
    try:
        return numba.jit([(given, given, numba.uint8[::1])], **options)(function.py_func)
    except numba.NumbaError as error:
        raise ConfigError(
            f"numba cannot compile {function.__name__} for three arrays of uint8, of which the "
            f"first two are read-only; mend it: {' '.join(str(error).split())}"
        ) from error
