"""The cipher tasks of an offload job, as the lane fills them and takes their results.

A target may replace its source, so no pair runs twice: the offload server gets only those that the
threads have not written.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.data import _capsule_kernels as capsules
from dpu_agent.data.cipher import _recipe_kernels as recipes
from dpu_agent.data.cipher.cipher_state import (
    LINE_BYTES,
    LONGEST_BYTES,
    STEP_BYTES,
    STEPS_BYTES,
    TASK_BLOCKS,
    TASK_BYTES,
    WORKSPACE_BYTES,
    Ciphers,
    PackedStep,
    Task,
    TaskKind,
    step_at,
    task_block_at,
)
from dpu_agent.data.cipher.offloaded import DONE_PAIR
from dpu_agent.data.state import Command
from kvlane.capsule import HEADER_BYTES, KeyStatus
from kvlane.codecs.steps import DIGEST_ONLY, DTYPES, HIGHEST_LEVEL, MOST_SHARING, NONCE_BYTES, UNDO
from kvlane.kernels._header_kernels import Descriptor
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.rawmem import bytes_at, copy
from kvlane.limits import KEY_BYTES, MAX_AAD_BYTES, MAX_STEPS

_HIGHEST_LEVELS = np.array([HIGHEST_LEVEL.get(name, 1) for name in recipes.NUMBERS], np.int64)
_DTYPE_COUNT = len(DTYPES)
_OK = int(KeyStatus.OK)


@kernel
def number_of(step: PackedStep) -> int:
    """Return the number that frames give to a step's algorithm."""
    return int(as_int(step.algorithm) + 1)


@kernel
def packed_bytes(step: PackedStep) -> int:
    """Return the distance from a step to the next."""
    tails = as_int(step.key_bytes) + as_int(step.nonce_bytes) + as_int(step.aad_bytes)
    return int(STEP_BYTES + tails)


@kernel
def _can_run(ciphers: Ciphers, step: PackedStep) -> bool:
    """Return whether the threads offer a step, and ``Step`` would accept it."""
    number, way = number_of(step), as_int(step.way)
    if number >= len(_HIGHEST_LEVELS) or way > DIGEST_ONLY:
        return False
    return bool(
        ciphers.offered >> 2 * number + (way & UNDO) & 1 == 1
        and (way != DIGEST_ONLY or recipes.digest_bytes(number) > 0)
        and 1 <= as_int(step.level) <= _HIGHEST_LEVELS[number]
        and as_int(step.element_type) < _DTYPE_COUNT
        and max(as_int(step.group), as_int(step.channels)) <= MOST_SHARING
        and as_int(step.key_bytes) == recipes.secret_bytes(number)
        and as_int(step.nonce_bytes) in (0, NONCE_BYTES)
        and as_int(step.aad_bytes) <= MAX_AAD_BYTES
    )


@kernel
def steps_bytes(ciphers: Ciphers, command: Command) -> int:
    """Return the length of a job's packed steps; 0 unless the threads can run them all."""
    start, room = command.capsule + HEADER_BYTES, command.key_count * KEY_BYTES
    count, end = as_int(bytes_at(start, 1)[0]), 1
    for _ in range(count):
        if end + STEP_BYTES > room or not _can_run(ciphers, step_at(start + end, 0)):
            return 0
        end += packed_bytes(step_at(start + end, 0))
    return end if 1 <= count <= MAX_STEPS and end <= room else 0


@kernel
def _sizes(ciphers: Ciphers, command: Command, position: int) -> tuple[int, int]:
    """Return the length of a pair's source, and the room for its output."""
    check(position & 1 == 1 and 0 < position < command.key_count)  # that of a target
    length = as_int(capsules.descriptor_of(command, position - 1).length)
    room = as_int(capsules.descriptor_of(command, position).length)
    return int(length), int(min(room, ciphers.buffer_bytes))


@kernel
def in_lines(nbytes: int) -> int:
    return nbytes + -nbytes % LINE_BYTES


@kernel
def seek_pair(ciphers: Ciphers, command: Command, first: int) -> bool:
    """Point a job at the next target that suits the threads; return False if none is left."""
    results = capsules.results_of(command)
    for position in range(first, command.key_count, 2):
        length, room = _sizes(ciphers, command, position)
        fits = length <= ciphers.buffer_bytes and in_lines(length) + room <= LONGEST_BYTES
        if fits and results[position - 1].status == _OK and results[position].status == _OK:
            command.next_key = position
            return True
    command.next_key = command.key_count
    return False


@kernel
def fill(ciphers: Ciphers, command: Command, task: Task) -> None:
    """Give a task the job's steps and its next pairs."""
    task.task_kind, task.steps_bytes, used = TaskKind.JOB.value, steps_bytes(ciphers, command), 0
    check(task.block_count == 0 and 0 < task.steps_bytes <= STEPS_BYTES)
    copy(task.steps, command.capsule + HEADER_BYTES, task.steps_bytes)
    while command.next_key < command.key_count and task.block_count < TASK_BLOCKS:
        length, room = _sizes(ciphers, command, command.next_key)
        if used > 0 and used + length + room > 2 * TASK_BYTES:
            return
        block = task_block_at(task.blocks, task.block_count)
        block.position, block.plain, block.length = command.next_key, task.workspace + used, length
        block.output, block.output_bytes = block.plain + in_lines(length), room
        task.block_count += 1
        used += in_lines(length) + in_lines(room)
        check(used <= WORKSPACE_BYTES)
        task.between = task.workspace + used
        seek_pair(ciphers, command, block.position + 2)


@kernel
def write_results(ciphers: Ciphers, command: Command, task: Task) -> None:
    for i in range(task.block_count):
        block = task_block_at(task.blocks, i)
        if block.output_bytes >= 0:
            if CHECKS:
                check(capsules.slots_of(command)[block.position] != DONE_PAIR)  # none runs twice
            capsules.results_of(command)[block.position].length = block.output_bytes
            capsules.slots_of(command)[block.position] = DONE_PAIR
            ciphers.buffers += 1


@kernel
def _is_zero(descriptor: Descriptor) -> bool:
    return bool(descriptor.addr == 0 and descriptor.rkey == 0 and descriptor.length == 0)


@kernel
def is_complete(command: Command) -> bool:
    """Return whether each pair is done, or only pads the capsule."""
    for position in range(1, command.key_count, 2):
        source = capsules.descriptor_of(command, position - 1)
        is_padding = _is_zero(source) and _is_zero(capsules.descriptor_of(command, position))
        if capsules.slots_of(command)[position] != DONE_PAIR and not is_padding:
            return False
    return True
