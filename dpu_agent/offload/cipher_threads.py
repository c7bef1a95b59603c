"""One lane's cipher threads, with their workspaces and their contexts of OpenSSL.

The ``cryptography`` wheel exports no C functions, so they use the libcrypto that Python links.
"""

from __future__ import annotations

import ctypes
import functools
import logging
import os
import threading
from contextlib import suppress
from importlib import import_module
from typing import Any

import numpy as np

from dpu_agent.data._cipher_kernels import CALL
from dpu_agent.data.cipher_state import CIPHERS, TASK, TASK_BLOCK, TASK_BLOCKS, WORKSPACE_BYTES
from dpu_agent.data.offloaded import SPARE_WORKSPACES
from dpu_agent.offload import _gcm_kernels as gcm
from dpu_agent.segments.aio import system_calls
from kvlane.native._ticket_kernels import GATE_WORDS
from kvlane.system.anonymous_pages import anonymous_memory
from kvlane.verbs.enums import AccessFlags
from kvlane.verbs.protocols import Device, register_payload

_FUNCTIONS = {
    "encrypt_init": "EVP_EncryptInit_ex",
    "decrypt_init": "EVP_DecryptInit_ex",
    "cipher": "EVP_Cipher",
    "control": "EVP_CIPHER_CTX_ctrl",
    "reset": "EVP_CIPHER_CTX_reset",
}
_CIPHERS = {"aes_128": "EVP_aes_128_gcm", "aes_256": "EVP_aes_256_gcm"}
_COUNTED = "decoded_blocks", "encoded_blocks", "plain_bytes", "encoded_bytes"
_log = logging.getLogger(__name__)


@functools.cache
def libcrypto() -> ctypes.CDLL | None:
    """Return OpenSSL if this Python exposes it. A built-in module has no file."""
    for module in ("_hashlib", "_ssl"):
        with suppress(ImportError, OSError, AttributeError):
            library = ctypes.CDLL(getattr(import_module(module), "__file__", None))
            for name in ("EVP_CIPHER_CTX_new", *_CIPHERS.values()):
                getattr(library, name).restype = ctypes.c_void_p
            if all(hasattr(library, name) for name in _FUNCTIONS.values()) and system_calls():
                return library
    _log.warning("this Python exposes no libcrypto, so encryption is slow; use Debian's or conda's")
    return None


class CipherThreads:
    """Runs the tasks of ``data._cipher_kernels``. The threads start on construction."""

    def __init__(
        self, library: ctypes.CDLL, device: Device, threads: int, longest_bytes: int, wake_fd: int
    ) -> None:
        """Raise ``OSError`` or ``VerbsError`` without memory for the workspaces."""
        self._library, count = library, threads + SPARE_WORKSPACES
        self._memory = anonymous_memory(count * WORKSPACE_BYTES)
        self._region = register_payload(device, self._memory, AccessFlags.LOCAL_WRITE)
        self._blocks, tasks = np.zeros((count, TASK_BLOCKS), TASK_BLOCK), np.zeros(count, TASK)
        tasks["workspace"] = self._region.addr + np.arange(count) * WORKSPACE_BYTES
        tasks["blocks"] = self._blocks.ctypes.data + np.arange(count) * self._blocks.strides[0]
        self._arrays: list[Any] = []
        self._record = record = np.zeros(1, CIPHERS)
        record["gate"] = self._keep(np.zeros(GATE_WORDS, np.int64))
        record["queue"] = self._keep(np.zeros(count, np.int64))
        record["tasks"], record["task_count"] = self._keep(tasks), count
        record["call"], record["lkey"] = CALL.address, self._region.lkey
        record["longest_bytes"] = min(longest_bytes, WORKSPACE_BYTES)
        self._work_fd = os.eventfd(0, os.EFD_SEMAPHORE | os.EFD_CLOEXEC)
        # A copy, because the lane closes its own before the threads end.
        self._wake_fd = os.dup(wake_fd)
        record["work_fd"], record["wake_fd"] = self._work_fd, self._wake_fd
        self.address = int(record.ctypes.data)
        self._states = np.zeros(threads, gcm.THREAD)
        self._threads = [self._start(self._states[at : at + 1]) for at in range(threads)]

    def _keep(self, array: Any) -> int:
        self._arrays.append(array)
        return int(array.ctypes.data)

    def _start(self, state: Any) -> threading.Thread:
        library = self._library
        state["ciphers"], state["statx"] = self.address, system_calls().statx
        state["context"] = library.EVP_CIPHER_CTX_new()
        for field, name in _FUNCTIONS.items():
            state[field] = ctypes.cast(getattr(library, name), ctypes.c_void_p).value
        for field, name in _CIPHERS.items():
            state[field] = getattr(library, name)()
        state["path"] = self._keep(np.zeros(gcm.PATH_BYTES, np.uint8))
        state["scratch"] = self._keep(np.zeros(gcm.SCRATCH_BYTES, np.uint8))
        state["key"] = self._keep(np.zeros(1, gcm.WORKING_KEY))
        arguments = (state.ctypes.data,)
        thread = threading.Thread(None, gcm.run_tasks, "kvlane-cipher", arguments, daemon=True)
        thread.start()
        return thread

    def counts(self) -> dict[str, int]:
        """Return the counters of the finished tasks. Any thread may call."""
        return {name: count for name in _COUNTED if (count := int(self._record[name][0]))}

    def close(self) -> None:
        """End the threads and free the workspaces; the lane's worker has stopped."""
        self._states["is_stopping"] = 1
        os.eventfd_write(self._work_fd, len(self._threads))
        for thread, context in zip(self._threads, self._states["context"].tolist(), strict=True):
            thread.join()
            self._library.EVP_CIPHER_CTX_free(ctypes.c_void_p(context))
        os.close(self._work_fd)
        os.close(self._wake_fd)
        self._region.close()
