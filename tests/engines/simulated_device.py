"""Builds and loads the devices ``simulated:0`` and ``simulated:1`` of simulated_device.cpp.

They become torch's accelerator for good, so only a process of its own may call ``load``.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace

import torch

from tests.support.repository import ROOT

NAME = "simulated"
_SOURCE = Path(__file__).with_suffix(".cpp")


class Counts(ctypes.Structure):
    """The devices' counters. The C++ source explains the fields."""

    _fields_ = (
        ("calls", ctypes.c_int64 * 2),
        ("waits", ctypes.c_int64),
        ("kernels", ctypes.c_int64),
        ("transfers", ctypes.c_int64),
        ("pageable_transfers", ctypes.c_int64),
        ("pending", ctypes.c_int64),
        ("streams", ctypes.c_int64),
    )

    def reset(self) -> None:
        """Count anew, but for the pending work and the streams."""
        self.calls[:] = 0, 0
        self.waits = self.kernels = self.transfers = self.pageable_transfers = 0


def built() -> Path:
    """Return the library. It is compiled once for each source and release of torch."""
    digest = sha256(_SOURCE.read_bytes() + torch.__version__.encode()).hexdigest()[:16]
    library = ROOT / ".engines" / f"simulated-device-{digest}.so"
    if not library.exists():
        library.parent.mkdir(exist_ok=True)
        partial, installed = library.with_suffix(f".{os.getpid()}"), Path(torch.__file__).parent
        compiler = ["g++", "-std=c++20", "-shared", "-fPIC", "-isystem", installed / "include"]
        linked = ["-L", installed / "lib", "-lc10", "-ltorch_cpu"]
        subprocess.run([*compiler, _SOURCE, *linked, "-o", partial], check=True)
        partial.replace(library)
    return library


def load() -> Counts:
    """Register the devices with torch, and return their live counts."""
    counts_of = ctypes.CDLL(str(built())).simulated_counts
    counts_of.restype = ctypes.POINTER(Counts)
    torch.utils.rename_privateuse1_backend(NAME)
    torch._register_device_module(NAME, SimpleNamespace(is_available=lambda: True))
    return counts_of().contents


def on_device(tensor: torch.Tensor, index: int) -> torch.Tensor:
    """View a CPU tensor's memory as a device's. The CPU tensor shows what has run so far."""
    device, storage = torch.device(NAME, index), tensor.untyped_storage()
    alias = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), device, len(storage))
    whole = torch.empty(0, dtype=tensor.dtype, device=device).set_(alias)
    return whole.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())
