"""GPU memory as a tier. The NIC reaches it over PCIe, and the CPU only through CuPy's copies.

CuPy is imported on first use (`pip install 'kvlane[cuda]'`). The NIC must be able to register GPU
memory, as ConnectX and BlueField can with nvidia-peermem.
"""

from __future__ import annotations

import ctypes
import importlib
from typing import Any

import numpy as np

from dpu_agent.data.arena import Arena
from kvlane.errors import ConfigError
from kvlane.kernels.native.calls import Callbacks
from kvlane.kernels.native.records import Address

_COPY_ANYWHERE = 4
"""cudaMemcpyDefault: CUDA infers the direction from the addresses."""


def gpu_arena(nbytes: int, device: int) -> Arena:
    """Allocate memory on a CUDA device; raise ``ConfigError`` on failure."""
    cupy = _cupy()
    try:
        with cupy.cuda.Device(device):
            memory = cupy.cuda.alloc(nbytes)
    except Exception as error:  # CuPy's own errors share no base
        raise ConfigError(
            f"hbm.cuda_device {device} cannot allocate {nbytes} bytes ({error}); choose another "
            f"device or a smaller hbm.capacity_bytes"
        ) from error

    def copy(destination: Address[bytes], source: Address[bytes], length: int, _unused: int) -> int:
        with cupy.cuda.Device(device):
            cupy.cuda.runtime.memcpy(destination, source, length, _COPY_ANYWHERE)
        return 0

    callbacks = Callbacks()
    # The CPU must not read this array; it exists only to be registered with the NIC.
    view = (ctypes.c_uint8 * nbytes).from_address(int(memory.ptr))
    return Arena(np.ctypeslib.as_array(view), callbacks.add(copy), (memory, callbacks))


def _cupy() -> Any:
    try:
        return importlib.import_module("cupy")
    except ImportError as error:
        raise ConfigError(
            "hbm.memory is cuda, which needs CuPy: pip install 'kvlane[cuda]', or set hbm.memory: "
            "host"
        ) from error
