"""Load the driver's kernels before a NIC exists whose peer would have to wait."""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import typeof

from host_driver.command_queue import _queue_kernels as kernels
from host_driver.command_queue._command_kernels import describe_job
from host_driver.command_queue._relay_kernels import run_relay
from host_driver.command_queue._single_kernels import call_directly, deliver, prepare
from host_driver.operations._chain_kernels import follow_chains, list_chains, write_spans
from host_driver.regions._placement_kernels import (
    address_of,
    list_arrays,
    list_rows,
    locate_blocks,
    sum_room,
)
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.limits import KEY_BYTES


def compile_queue_kernels() -> None:
    """Compile or load each kernel for its argument types, without running it."""
    words = np.zeros(1, np.int64)
    spans = np.zeros((1, 2), np.int64)
    moves = (words, words, words, *[np.zeros(1, np.uint32)] * 2)
    for kernel, arguments in (
        (kernels.enqueue, (0, 0)),
        (kernels.withdraw, (0, 0)),
        (call_directly, (0, 0, 0, np.zeros((1, 1), np.uint8), spans)),
        (prepare, (0, 0, 0, np.zeros((1, 1), np.uint8), spans, True)),
        (deliver, (0,)),
        (run_relay, (0,)),
        (kernels.pump, (0,)),
        (kernels.run_until, (0, 0, 0, True, 0)),
        (address_of, (np.zeros((1, KEY_BYTES), np.uint8),)),
        (address_of, (np.frombuffer(bytes(KEY_BYTES), np.uint8).reshape(1, KEY_BYTES),)),
        (address_of, (np.zeros(1, np.int64),)),
        (address_of, (np.zeros(1, np.uint8),)),
        (describe_job, (words, (0, 0, 0), 0, 0, spans, moves)),
        (locate_blocks, (words,) * 5),
        (sum_room, (words, words, 0, words)),
        (list_chains, (words, words)),
        (write_spans, (words, words, words, spans)),
        (follow_chains, (words, words, words, spans, words)),
        (list_arrays, (words, words, 0, 0)),
        (list_rows, (0, 0, 0, words, words)),
    ):
        _compile(kernel, arguments)


def _compile(kernel: Any, arguments: tuple[Any, ...]) -> None:
    if JIT_ENABLED:
        kernel.compile(tuple(typeof(argument) for argument in arguments))
