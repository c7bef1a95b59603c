"""Compile a user's numba function as a custom step."""

from __future__ import annotations

import functools
from typing import Any

import numba

from kvlane.errors import ConfigError

_GIVEN = numba.types.Array(numba.uint8, 1, "C", readonly=True)


@functools.cache
def compiled(function: Any) -> Any:
    """Return a numba function for the three arrays that releases the GIL; any other as it is."""
    if not hasattr(function, "targetoptions"):
        return function
    options = function.targetoptions | {"nogil": True, "locals": function.locals}
    try:
        return numba.jit([(_GIVEN, _GIVEN, numba.uint8[::1])], **options)(function.py_func)
    except numba.NumbaError as error:
        raise ConfigError(
            f"numba cannot compile {function.__name__} for three arrays of uint8, of which the "
            f"first two are read-only; mend it: {' '.join(str(error).split())}"
        ) from error


@functools.cache
def sweeping(function: Any) -> Any:
    """Return a compiled loop of the function over blocks in one memory, or None if it has none.

    Threads that return to Python after each short block would spend most time passing the GIL.
    """
    if (step := compiled(function)) is function:
        return None
    if not isinstance(step.nopython_signatures[0].return_type, numba.types.Integer):
        return None

    def sweep(memory: Any, places: Any, arguments: Any, targets: Any, lengths: Any) -> None:
        for row in range(len(places)):
            start, nbytes, target_bytes = places[row]
            block, target = memory[start : start + nbytes], targets[row, :target_bytes]
            lengths[row] = step(block, arguments, target)

    arrays = _GIVEN, numba.int64[:, ::1], _GIVEN, numba.uint8[:, ::1], numba.int64[::1]
    return numba.jit([arrays], nogil=True)(sweep)
