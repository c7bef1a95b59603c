"""A pytest plugin that overwrites each array that numpy frees, so that a kept address fails.

It does not reach other processes, or the arrays that kernels allocate.
"""

import ctypes
import subprocess
import tempfile
from pathlib import Path

from numpy._core._multiarray_umath import _ARRAY_API

SOURCE = Path(__file__).parents[1] / "c" / "freed_memory.c"
GET_HANDLER = 305
"""The index of ``PyDataMem_GetHandler`` in numpy's C API."""


class Handler(ctypes.Structure):
    """numpy's ``PyDataMem_Handler``."""

    _fields_ = (
        ("name", ctypes.c_char * 127),
        ("version", ctypes.c_uint8),
        *((name, ctypes.c_void_p) for name in ("ctx", "malloc", "calloc", "realloc", "free")),
    )


def default_handler():
    signature = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)
    pointer_in = signature(("PyCapsule_GetPointer", ctypes.pythonapi))
    functions = ctypes.cast(pointer_in(_ARRAY_API, None), ctypes.POINTER(ctypes.c_void_p))
    capsule = ctypes.PYFUNCTYPE(ctypes.py_object)(functions[GET_HANDLER])()
    return Handler.from_address(pointer_in(capsule, b"mem_handler"))


def pytest_configure():
    with tempfile.TemporaryDirectory() as folder:
        built = f"{folder}/freed_memory.so"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", SOURCE, "-o", built], check=True)
        library = ctypes.CDLL(built)
    default_handler().free = ctypes.cast(library.overwrite_and_free, ctypes.c_void_p)
