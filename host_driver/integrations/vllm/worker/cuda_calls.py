"""The calls of CUDA that torch lacks: pinning shared memory, own streams, and batched copies."""

from __future__ import annotations

import logging
import threading
from importlib import import_module
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from host_driver.integrations.private_parts.vllm import VllmPart
from kvlane.transport.shared_pages import new_shared_pages

_logger = logging.getLogger(__name__)


class CudaCalls:
    """Calls on one of NVIDIA's GPUs. Each thread calls ``enter_thread`` first."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._runtime = import_module("cuda.bindings.runtime")  # torch depends on it
        self._copy = VllmPart.BATCHED_COPY.get()

    def enter_thread(self) -> None:
        """Give the thread its context, and keep its calls from failing the capture of a graph."""
        runtime = self._runtime
        self._checked(runtime.cudaSetDevice, self._device.index)
        if threading.current_thread() is not threading.main_thread():
            relaxed = runtime.cudaStreamCaptureMode.cudaStreamCaptureModeRelaxed
            self._checked(runtime.cudaThreadExchangeStreamCaptureMode, relaxed)

    def new_stream(self) -> torch.Stream:
        """Return a stream that nobody else has. torch's come from a pool, as vLLM's do."""
        runtime = self._runtime
        (handle,) = self._checked(runtime.cudaStreamCreateWithFlags, runtime.cudaStreamNonBlocking)
        return torch.cuda.ExternalStream(int(handle), self._device)

    def new_staging(self, nbytes: int) -> NDArray[np.uint8]:
        """Return memory that an agent maps and the GPU pins."""
        runtime = self._runtime
        memory = new_shared_pages(nbytes, runtime.cudaHostUnregister)
        try:
            self._checked(runtime.cudaHostRegister, memory.ctypes.data, nbytes, 0)
        except RuntimeError as error:
            _logger.warning(
                "kvlane: the GPU cannot pin its staging (%s), so its copies are slower; free host "
                "memory, or lower staging_bytes",
                error,
            )
        return memory

    def copy(
        self, sources: NDArray[np.int64], targets: NDArray[np.int64], sizes: NDArray[np.int64]
    ) -> None:
        """Queue copies between addresses in the current stream. They need no multiprocessor."""
        self._copy(*map(torch.from_numpy, (sources, targets, sizes)))

    def _checked(self, call: Any, *arguments: Any) -> list[Any]:
        status, *results = call(*arguments)
        if status:
            self._runtime.cudaGetLastError()  # else the next call would report it again
            raise RuntimeError(f"{call.__name__} has failed with {status.name}")
        return list(results)


def cuda_calls(device: torch.device) -> CudaCalls | None:
    """Return None for a device of another maker. ROCm's have the type ``cuda`` too."""
    return CudaCalls(device) if device.type == "cuda" and torch.version.cuda else None
