"""A cipher thread's access to working keys, which count while the key file is unchanged."""

from __future__ import annotations

from numba import types

from dpu_agent.base._ticket_kernels import Gate, enter, leave
from dpu_agent.data.cipher import _recipe_kernels as recipes
from dpu_agent.data.cipher.cipher_state import Task, TaskBlock, TaskState, task_block_at
from dpu_agent.data.cipher.key_state import (
    ORIGIN_BYTES,
    SECRET_BYTES,
    WORKING_KEY,
    Keyring,
    WorkingKey,
    key_at,
    keyring_at,
)
from dpu_agent.offload._codec_kernels import are_equal
from dpu_agent.offload.thread_state import SCRATCH_BYTES, Thread
from kvlane.codecs.steps import TAG_BYTES
from kvlane.kernels.jit import check, external, kernel
from kvlane.kernels.native.rawmem import bytes_at, copy, words_at
from kvlane.kernels.native.records import NULL, Address

_KEY_BYTES = WORKING_KEY.itemsize
_AT_FDCWD, _STATX_BASIC_STATS = -100, 0x7FF
_INODE, _SIZE, _MODIFIED_S, _MODIFIED_NS = 4, 5, 14, 15  # words of struct statx
_syscall = external("syscall", types.int64(*[types.int64] * 6))


@kernel
def write_keyring(
    gate: Address[Gate], target: Address[bytes], source: Address[bytes], nbytes: int
) -> None:
    """Change a part of a keyring under its lock."""
    enter(gate)
    copy(target, source, nbytes)
    leave(gate)


@kernel
def look_at_file(thread: Thread) -> bool:
    """Note the state of the key file at the thread's path, which may block; False without one."""
    found = _syscall(thread.statx, _AT_FDCWD, thread.path, 0, _STATX_BASIC_STATS, thread.scratch)
    return bool(found == 0)


@kernel
def _is_current(thread: Thread, keyring: Keyring) -> bool:
    """Return whether the key file is the one that the keyring stems from. Needs its lock."""
    found = words_at(thread.scratch, SCRATCH_BYTES // 8)
    modified_ns = found[_MODIFIED_S] * 1_000_000_000 + (found[_MODIFIED_NS] & 0xFFFFFFFF)
    is_same_file = found[_INODE] == keyring.inode and found[_SIZE] == keyring.file_bytes
    return bool(is_same_file and modified_ns == keyring.modified_ns)


@kernel
def is_key_of(key: Address[WorkingKey], block: TaskBlock) -> bool:
    """Return whether a key has the cipher and the origin of a frame."""
    if key_at(key, 0).secret_bytes != recipes.secret_bytes(recipes.cipher_of(block.recipe)):
        return False
    return are_equal(key + SECRET_BYTES, block.frame + recipes.ORIGIN_AT, ORIGIN_BYTES)


@kernel
def find_key(thread: Thread, task: Task, block: TaskBlock) -> bool:
    """Copy a frame's working key to the thread."""
    check(task.keyring != NULL and task.state == TaskState.RUNNING.value)
    keyring, is_found = keyring_at(task.keyring, 0), False
    enter(keyring.gate)
    for row in range(keyring.key_count if _is_current(thread, keyring) else 0):
        key = keyring.keys + row * _KEY_BYTES
        if is_key_of(key, block):
            copy(thread.key, key, _KEY_BYTES)
            is_found = True
            break
    leave(keyring.gate)
    return is_found


@kernel
def take_nonces(thread: Thread, task: Task, cipher: int) -> bool:
    """Copy the sealing key to the thread, and leave it the next nonce for each block."""
    check(task.keyring != NULL and task.state == TaskState.RUNNING.value)
    keyring = keyring_at(task.keyring, 0)
    enter(keyring.gate)
    check(cipher in (recipes.AES_128, recipes.AES_256))
    address = keyring.keys + (cipher - recipes.AES_128) * _KEY_BYTES
    key = key_at(address, 0)
    is_usable = _is_current(thread, keyring) and key.secret_bytes != 0 and key.left_bytes > 0
    if is_usable:
        check(key.secret_bytes == recipes.secret_bytes(cipher) and key.nonces >= 0)
        copy(thread.key, address, _KEY_BYTES)
        key.nonces += task.block_count
        for i in range(task.block_count):
            key.left_bytes -= task_block_at(task.blocks, i).body_bytes + TAG_BYTES
    leave(keyring.gate)
    return bool(is_usable)


@kernel
def erase_key(thread: Thread) -> None:
    bytes_at(thread.key, _KEY_BYTES)[:] = 0
