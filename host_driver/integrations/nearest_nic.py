"""Each rank of an engine asks for the RDMA device that is nearest to it."""

from __future__ import annotations

import ctypes
import os
import sys
from dataclasses import replace

from host_driver.config import DriverConfig

_CUDA = "libcuda.so.1"
_ADDRESS_BYTES = 32


def with_nearest_nic(config: DriverConfig) -> DriverConfig:
    """Set ``near``, unless it is given. Call this in the rank's own thread: the current GPU belongs
    to a thread, and later sessions are opened by another."""
    return replace(config, near=config.near or _gpu_of_cuda() or _gpu_of_torch() or "cpu")


def _gpu_of_torch() -> str:
    """Ask torch, whose ``cuda`` also stands for ROCm. This never imports or starts it."""
    cuda = sys.modules.get("torch.cuda")
    try:
        if cuda is None or not cuda.is_initialized():
            return ""
        gpu = cuda.get_device_properties(cuda.current_device())
        return f"{gpu.pci_domain_id:04x}:{gpu.pci_bus_id:02x}:{gpu.pci_device_id:02x}.0"
    except (AttributeError, RuntimeError):  # an old torch tells no address, or the GPU has failed
        return ""


def _gpu_of_cuda() -> str:
    """Return the PCI address of this thread's GPU, or an empty text. This never starts CUDA."""
    try:
        cuda = ctypes.CDLL(_CUDA, mode=os.RTLD_NOLOAD)
    except OSError:
        return ""
    device, address = ctypes.c_int(), ctypes.create_string_buffer(_ADDRESS_BYTES)
    if cuda.cuCtxGetDevice(ctypes.byref(device)):
        return ""
    if cuda.cuDeviceGetPCIBusId(address, _ADDRESS_BYTES, device):
        return ""
    return address.value.decode()
