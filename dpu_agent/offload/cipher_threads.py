"""One lane's cipher threads, with their tasks and their contexts of the libraries."""

from __future__ import annotations

import functools
import os
import threading
from contextlib import ExitStack
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import GATE_WORDS
from dpu_agent.data.cipher import _recipe_kernels as recipes
from dpu_agent.data.cipher._cipher_kernels import CALL
from dpu_agent.data.cipher.cipher_state import (
    CIPHERS,
    LONGEST_BYTES,
    STEPS_BYTES,
    TASK,
    TASK_BLOCK,
    TASK_BLOCKS,
    Ciphers,
)
from dpu_agent.data.cipher.key_state import WORKING_KEY
from dpu_agent.data.cipher.offloaded import SPARE_WORKSPACES
from dpu_agent.offload import frames, thread_state
from dpu_agent.offload._quantiser_kernels import ROW_WORDS
from dpu_agent.offload._thread_kernels import run_tasks
from dpu_agent.offload.libraries import Libraries
from dpu_agent.offload.work import Means
from dpu_agent.offload.workspace_pool import Borrower
from kvlane.codecs._pass_kernels import group_passes
from kvlane.codecs.number_formats import CODES, DECODE, ENCODE, TensorPass
from kvlane.codecs.quantisation import scale_table
from kvlane.codecs.steps import DTYPES
from kvlane.kernels import warm_ups
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.kernels.jit.ahead import compile_sets, is_compiled
from kvlane.kernels.native.records import Address

_COUNTED = "decoded_blocks", "encoded_blocks", "plain_bytes", "encoded_bytes", "buffers"

assert (frames.HEADER.size, frames.NONCE_AT) == (recipes.ORIGIN_AT, recipes.NONCE_AT)
assert (recipes.BODY_AT, recipes.VERSION) == (frames.BODY_AT, frames.VERSION)


@functools.cache
def _quantiser_rows() -> NDArray[np.int64]:
    """Return the passes and the table of scales by algorithm, dtype and direction."""
    rows = np.zeros((len(recipes.NUMBERS), len(DTYPES), 2, ROW_WORDS), np.int64)
    for name in CODES:
        for dtype, undoes in np.ndindex(rows.shape[1:3]):
            work = TensorPass(DECODE if undoes else ENCODE, DTYPES[dtype], False, name)
            table = scale_table(work)[0]  # its cache keeps it
            passes = group_passes(work, table.itemsize)
            rows[recipes.NUMBERS[name], dtype, undoes] = *passes, table.ctypes.data
    return rows


def has_kernels() -> bool:
    """Return whether the threads can start at once. If not, their kernels are compiled aside."""
    if is_compiled(warm_ups.ENCRYPTION):
        return True
    _begin_compiling()
    return False


@functools.cache
def _begin_compiling() -> None:
    sets = [warm_ups.ENCRYPTION]
    threading.Thread(None, compile_sets, "kvlane-compile", (sets,), daemon=True).start()


def word_of(recipe: frames.Recipe) -> int:
    """Return a recipe as ``_recipe_kernels`` has it. It must have no calibrated step."""
    numbers = bytes(recipes.NUMBERS[name] for name in (*recipe.names[1:], recipe.quantise))
    return int.from_bytes(numbers, "little") | DTYPES.index(recipe.dtype) << 32 | recipe.group << 33


class CipherThreads:
    """Runs the tasks of ``data._cipher_kernels``. The threads start on construction."""

    def __init__(self, lkey: int, means: Means, threads: int, wake_fd: int) -> None:
        """``lkey`` is that of the workspaces. A lack of resources raises ``OSError``."""
        libraries, count = Libraries(), threads + SPARE_WORKSPACES
        self._arrays: list[Any] = []
        self._record = record = np.zeros(1, CIPHERS)
        self.address: Address[Ciphers] = Address(record.ctypes.data)
        self._states = np.zeros(threads, thread_state.THREAD)
        with ExitStack() as resources:
            states = [self._equip(libraries, at, resources) for at in range(threads)]
            self._work_fd = os.eventfd(0, os.EFD_SEMAPHORE | os.EFD_CLOEXEC)
            resources.callback(os.close, self._work_fd)
            self._wake_fd = os.dup(wake_fd)  # the lane closes its own before the threads end
            resources.callback(os.close, self._wake_fd)
            self._borrower = Borrower(means.pools.pool(is_long=False), self._wake_fd)
            resources.callback(self._borrower.withdraw)
            self._resources = resources.pop_all()
        self._blocks, tasks = np.zeros((count, TASK_BLOCKS), TASK_BLOCK), np.zeros(count, TASK)
        tasks["blocks"] = self._blocks.ctypes.data + np.arange(count) * self._blocks.strides[0]
        steps = self._keep(np.zeros((count, STEPS_BYTES), np.uint8))
        tasks["steps"] = steps + np.arange(count) * STEPS_BYTES
        record["gate"] = self._keep(np.zeros(GATE_WORDS, np.int64))
        record["queue"] = self._keep(np.zeros(count, np.int64))
        record["tasks"], record["task_count"] = self._keep(tasks), count
        record["call"], record["lkey"] = CALL.address, lkey
        record["borrower"] = self._borrower.address
        record["workspaces"] = self._borrower.pool.memory.ctypes.data
        self._set_limits(means, libraries.found)
        record["work_fd"], record["wake_fd"] = self._work_fd, self._wake_fd
        self._threads = [
            threading.Thread(None, run_tasks, "kvlane-cipher", (state,), daemon=True)
            for state in states
        ]
        for thread in self._threads:
            thread.start()

    def _keep(self, array: Any) -> Address[Any]:
        self._arrays.append(array)
        return Address(array.ctypes.data)

    def _set_limits(self, means: Means, algorithms: list[str]) -> None:
        record, profile = self._record, means.accelerators
        record["longest_bytes"] = min(means.max_block_bytes, LONGEST_BYTES)
        record["buffer_bytes"] = profile.max_buffer_bytes
        for_blocks = "", *algorithms, *(CODES if JIT_ENABLED else ())  # vectors need the compiler
        record["algorithms"] = sum(1 << recipes.NUMBERS[name] for name in for_blocks)
        ways = [(name, undo) for name, undo in profile.bytes_per_s if name in algorithms]
        record["offered"] = sum(1 << 2 * recipes.NUMBERS[name] + undo for name, undo in ways)

    def _equip(
        self, libraries: Libraries, number: int, resources: ExitStack
    ) -> Address[thread_state.Thread]:
        """Fill one thread's record, and return its address."""
        state = self._states[number : number + 1]
        state["ciphers"] = self.address
        state["path"] = self._keep(np.zeros(thread_state.PATH_BYTES, np.uint8))
        state["scratch"] = self._keep(np.zeros(thread_state.SCRATCH_BYTES, np.uint8))
        state["key"] = self._keep(np.zeros(1, WORKING_KEY))
        state["quantisers"] = _quantiser_rows().ctypes.data
        for field, value in libraries.fields_of_thread(resources).items():
            state[field] = value
        return Address(state.ctypes.data)

    def counts(self) -> dict[str, int]:
        """Return the counters of the finished tasks. Any thread may call."""
        return {name: count for name in _COUNTED if (count := int(self._record[name][0]))}

    def close(self) -> None:
        """End the threads; the lane's worker has stopped."""
        self._states["is_stopping"] = 1
        os.eventfd_write(self._work_fd, len(self._threads))
        for thread in self._threads:
            thread.join()
        self._resources.close()
