"""A cipher thread's work on a host's job. Its outputs are those of ``kvlane.codecs.run``.

A step returns the length of its output, or a number below 0 if it has failed.
"""

from __future__ import annotations

from dpu_agent.data.cipher import _recipe_kernels as recipes
from dpu_agent.data.cipher._job_task_kernels import in_lines, number_of, packed_bytes
from dpu_agent.data.cipher.cipher_state import (
    STEP_BYTES,
    WORKSPACE_BYTES,
    Ciphers,
    PackedStep,
    Task,
    TaskBlock,
    step_at,
    task_block_at,
)
from dpu_agent.offload import _codec_kernels as codecs
from dpu_agent.offload import _gcm_kernels as gcm
from dpu_agent.offload._codec_kernels import FAILED
from dpu_agent.offload.thread_state import Thread
from kvlane.codecs.steps import DIGEST_ONLY, NONCE_BYTES, TAG_BYTES, UNDO
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import bytes_at, copy
from kvlane.kernels.native.records import NULL, Address

_ADDED_BYTES = NONCE_BYTES + TAG_BYTES


@kernel
def _begin_message(thread: Thread, at: Address[PackedStep], nonce: Address[bytes]) -> bool:
    """Give GCM a nonce, and the key and the aad of the step at an address."""
    step = step_at(at, 0)
    if thread.keyed_step != at:
        init = thread.decrypt_init if step.way == UNDO else thread.encrypt_init
        is_keyed = gcm.set_key(thread, init, at + STEP_BYTES, int(as_int(step.key_bytes)))
        thread.keyed_step = at if is_keyed else 0
    aad_bytes = int(as_int(step.aad_bytes))
    aad = at + packed_bytes(step) - aad_bytes
    is_begun = thread.keyed_step == at and gcm.begin(thread, nonce)
    return bool(is_begun and gcm.feed(thread, NULL, aad, aad_bytes))


@kernel
def _write_nonce(thread: Thread, at: Address[PackedStep], index: int, out: Address[bytes]) -> bool:
    """Write the step's nonce plus ``index``, or a random one."""
    step = step_at(at, 0)
    if step.nonce_bytes == 0:
        return bool(call(thread.random, out, NONCE_BYTES, 0, 0) == NONCE_BYTES)
    given = bytes_at(at + STEP_BYTES + int(as_int(step.key_bytes)), NONCE_BYTES)
    digits, carry = bytes_at(out, NONCE_BYTES), as_int(index)
    for i in range(NONCE_BYTES - 1, -1, -1):
        carry += as_int(given[i])
        digits[i], carry = carry & 0xFF, carry >> 8
    return True


@kernel
def _encrypt(
    thread: Thread,
    at: Address[PackedStep],
    index: int,
    source: Address[bytes],
    nbytes: int,
    out: Address[bytes],
    room: int,
) -> int:
    is_sealed = (
        nbytes + _ADDED_BYTES <= room
        and _write_nonce(thread, at, index, out)
        and _begin_message(thread, at, out)
        and gcm.feed(thread, out + NONCE_BYTES, source, nbytes)
        and gcm.write_tag(thread, out + NONCE_BYTES + nbytes)
    )
    return nbytes + _ADDED_BYTES if is_sealed else FAILED


@kernel
def _decrypt(
    thread: Thread,
    at: Address[PackedStep],
    source: Address[bytes],
    nbytes: int,
    out: Address[bytes],
    room: int,
) -> int:
    length = nbytes - _ADDED_BYTES
    is_authentic = (
        0 <= length <= room
        and _begin_message(thread, at, source)
        and gcm.feed(thread, out, source + NONCE_BYTES, length)
        and gcm.check_tag(thread, source + NONCE_BYTES + length)
    )
    return length if is_authentic else FAILED


@kernel
def _sum(
    thread: Thread,
    step: PackedStep,
    source: Address[bytes],
    nbytes: int,
    out: Address[bytes],
    room: int,
) -> int:
    algorithm = number_of(step)
    digest_bytes = recipes.digest_bytes(algorithm)
    if step.way == UNDO:
        length = kept = nbytes - digest_bytes
        is_sound = 0 <= length <= room and codecs.has_digest(thread, algorithm, source, length)
    else:
        kept = 0 if step.way == DIGEST_ONLY else nbytes
        length, digest = kept + digest_bytes, out + kept
        is_sound = length <= room and codecs.write_digest(thread, algorithm, source, nbytes, digest)
    if not is_sound:
        return FAILED
    copy(out, source, kept)
    return length


@kernel
def _compresses(step: PackedStep) -> bool:
    return bool(
        step.way != UNDO and number_of(step) in (recipes.ZSTD, recipes.LZ4, recipes.DEFLATE)
    )


@kernel
def _run_step(
    thread: Thread,
    at: Address[PackedStep],
    index: int,
    source: Address[bytes],
    nbytes: int,
    out: Address[bytes],
    room: int,
) -> int:
    """Run the step at an address. Compression may use ``compressed_bound``, whatever the room."""
    step = step_at(at, 0)
    algorithm = number_of(step)
    if recipes.digest_bytes(algorithm):
        return _sum(thread, step, source, nbytes, out, room)
    if recipes.secret_bytes(algorithm) and step.way == UNDO:
        return _decrypt(thread, at, source, nbytes, out, room)
    if recipes.secret_bytes(algorithm):
        return _encrypt(thread, at, index, source, nbytes, out, room)
    if step.way == UNDO:
        return codecs.decompress(thread, algorithm, source, nbytes, out, room)
    length = codecs.compress(thread, algorithm, int(as_int(step.level)), source, nbytes, out)
    return length if length <= room else FAILED


@kernel
def _place_beside(task: Task, source: Address[bytes], nbytes: int) -> tuple[Address[bytes], int]:
    """Return the address and the size of a part of ``task.between`` without a step's source."""
    start = task.between
    end = task.workspace + WORKSPACE_BYTES
    if source == start:
        start += in_lines(max(nbytes, (end - start) // 2))
    elif source > start:
        end = source
    check(task.between <= start <= end)
    check(source + nbytes <= start or end <= source)
    return Address(start), int(end - start)


@kernel
def _run_steps(thread: Thread, task: Task, block: TaskBlock, limit_bytes: int) -> int:
    """Run all steps over one buffer. The results between them take turns in two places."""
    count, at = as_int(bytes_at(task.steps, 1)[0]), task.steps + 1
    source, nbytes = block.plain, block.length
    for number in range(count):
        step = step_at(at, 0)
        needed = codecs.compressed_bound(nbytes) if _compresses(step) else 0
        out, room = block.output, block.output_bytes
        if number < count - 1 or needed > room:
            out, room = _place_beside(task, source, nbytes)
            if needed > room:
                return FAILED
            room = min(room, limit_bytes)
        nbytes = _run_step(thread, at, block.position // 2, source, nbytes, out, room)
        if nbytes < 0:
            return FAILED
        check(nbytes <= room)
        source, at = out, at + packed_bytes(step)
    check(at - task.steps == task.steps_bytes)
    if nbytes > block.output_bytes:
        return FAILED
    if source != block.output:
        copy(block.output, source, nbytes)
    return int(nbytes)


@kernel
def run_job(thread: Thread, ciphers: Ciphers, task: Task) -> bool:
    """Run the steps over each of a task's buffers; return False if the session has ended."""
    for i in range(task.block_count):
        if task.is_cancelled:
            return False
        block = task_block_at(task.blocks, i)
        block.output_bytes = _run_steps(thread, task, block, ciphers.buffer_bytes)
    return True
