"""The loop of a cipher thread: it seals and opens frames with OpenSSL's AES-GCM, by address."""

from __future__ import annotations

from typing import Any

import numpy as np
from numba import types

from dpu_agent.data._task_queue_kernels import state_address
from dpu_agent.data.cipher_state import (
    HEAD_BYTES,
    MISMATCH,
    PLAIN_LENGTH_AT,
    TAG_BYTES,
    TaskState,
    ciphers_at,
    task_at,
    task_block_at,
)
from dpu_agent.data.frame_mark import MAGIC_HIGH, MAGIC_LOW
from kvlane.jit import external, kernel
from kvlane.limits import KEY_BYTES
from kvlane.native._clock_kernels import monotonic_ns
from kvlane.native._eventfd_kernels import ring, silence
from kvlane.native._ticket_kernels import enter, leave
from kvlane.native.atomics import load_acquire, store_release
from kvlane.native.calls import call, call_five
from kvlane.native.rawmem import bytes_at, copy, crc32, int_record, record_accessor, words_at

LABEL_AT, LABEL_BYTES, NONCE_AT = 20, 44, 64
"""A frame's *label* is its recipe, its data key's id and its salt, which name one working key."""
PATH_BYTES, SCRATCH_BYTES = 4096, 256

KEYRING = int_record(
    "gate",  # address of the lock that guards the rest
    "path",  # address of PATH_BYTES with the name of the tenant's key file
    *("inode", "modified_ns", "file_bytes"),  # of that file, when the keys were read
    "keys",  # address of the WORKING_KEY table, which begins with one sealing key for each cipher
    "key_count",
)
WORKING_KEY = np.dtype(
    [
        ("secret", "u1", 32),
        ("label", "u1", LABEL_BYTES),
        ("secret_bytes", "i4"),  # 0 = there is no key
        ("nonces", "i8"),  # the last one that a sealing key has used
        ("left_bytes", "i8"),  # that it may still seal
    ]
)
THREAD = int_record(
    "is_stopping",
    "ciphers",  # address of the lane's CIPHERS
    "statx",  # number of the system call
    "context",  # an EVP_CIPHER_CTX; the next fields are OpenSSL's functions and ciphers
    *("encrypt_init", "decrypt_init", "cipher", "control", "reset", "aes_128", "aes_256"),
    "path",  # address of PATH_BYTES
    "scratch",  # address of SCRATCH_BYTES
    "key",  # address of a copy of the WORKING_KEY in use
)

_KEY_BYTES, _LABEL_IN_KEY = WORKING_KEY.itemsize, 32
_GET_TAG, _SET_TAG = 0x10, 0x11  # EVP_CTRL_AEAD_* of openssl/evp.h
_AT_FDCWD, _STATX_BASIC_STATS = -100, 0x7FF
_INODE, _SIZE, _MODIFIED_S, _MODIFIED_NS = 4, 5, 14, 15  # words of struct statx
_LOW_HALF = 0xFFFFFFFF
_syscall = external("syscall", types.int64(*[types.int64] * 6))
_memcmp = external("memcmp", types.int32(types.int64, types.int64, types.int64))
_keyring_at = record_accessor(KEYRING)
_key_at = record_accessor(WORKING_KEY[["secret_bytes", "nonces", "left_bytes"]])
_thread_at = record_accessor(THREAD)


@kernel
def write_keyring(gate: int, target: int, source: int, nbytes: int) -> None:
    """Change a part of a keyring under its lock."""
    enter(gate)
    copy(target, source, nbytes)
    leave(gate)


@kernel
def _evp(thread: Any, function: int, first: int, second: int, third: int) -> int:
    """Call an OpenSSL function. It returns a C int, so the upper bits are undefined."""
    return int(call(function, thread.context, first, second, third) & _LOW_HALF)


@kernel
def _is_current(thread: Any, keyring: Any) -> bool:
    """Return whether the key file is the one that the keyring stems from. Needs its lock."""
    found = words_at(thread.scratch, SCRATCH_BYTES // 8)
    modified_ns = found[_MODIFIED_S] * 1_000_000_000 + (found[_MODIFIED_NS] & _LOW_HALF)
    is_same_file = found[_INODE] == keyring.inode and found[_SIZE] == keyring.file_bytes
    return bool(is_same_file and modified_ns == keyring.modified_ns)


@kernel
def _set_key(thread: Any, init: int) -> bool:
    cipher = thread.aes_128 if _key_at(thread.key, 0).secret_bytes == 16 else thread.aes_256
    return bool(call_five(init, thread.context, cipher, 0, thread.key, 0) & _LOW_HALF == 1)


@kernel
def _crypt(thread: Any, init: int, block: Any, target: int, source: int) -> bool:
    """Give GCM the nonce, the frame's header, the block's key and the body."""
    return bool(
        call_five(init, thread.context, 0, 0, 0, block.frame + NONCE_AT) & _LOW_HALF == 1
        and _evp(thread, thread.cipher, 0, block.frame, HEAD_BYTES) == HEAD_BYTES
        and _evp(thread, thread.cipher, 0, block.key, KEY_BYTES) == KEY_BYTES
        and _evp(thread, thread.cipher, target, source, block.length) == block.length
    )


@kernel
def _find_key(thread: Any, keyring: Any, label: int) -> bool:
    """Copy the working key with this label to the thread."""
    is_found = False
    enter(keyring.gate)
    for row in range(keyring.key_count if _is_current(thread, keyring) else 0):
        key = keyring.keys + row * _KEY_BYTES
        if _key_at(key, 0).secret_bytes and _memcmp(key + _LABEL_IN_KEY, label, LABEL_BYTES) == 0:
            copy(thread.key, key, _KEY_BYTES)
            is_found = True
            break
    leave(keyring.gate)
    return is_found


@kernel
def _open(thread: Any, task: Any) -> bool:
    """Decrypt a task's frames into its workspace; return whether all are authentic."""
    keyring, init = _keyring_at(task.keyring, 0), thread.decrypt_init
    for i in range(task.block_count):
        block = task_block_at(task.blocks, i)
        label, body = block.frame + LABEL_AT, block.frame + HEAD_BYTES
        is_other = i == 0 or _memcmp(thread.key + _LABEL_IN_KEY, label, LABEL_BYTES) != 0
        if is_other and not (_find_key(thread, keyring, label) and _set_key(thread, init)):
            return False
        tag = body + block.length
        is_authentic = (
            _crypt(thread, init, block, block.plain, body)
            and _evp(thread, thread.control, _SET_TAG, TAG_BYTES, tag) == 1
            and _evp(thread, thread.cipher, thread.path, 0, 0) == 0
        )
        if not is_authentic:
            return False
        block.checksum = crc32(0, block.plain, block.length)
    return True


@kernel
def _take_nonces(thread: Any, task: Any) -> bool:
    """Copy the sealing key to the thread, and leave it the next nonce for each block."""
    keyring = _keyring_at(task.keyring, 0)
    enter(keyring.gate)
    address = keyring.keys + (task.sealing - 1) * _KEY_BYTES
    key = _key_at(address, 0)
    is_usable = _is_current(thread, keyring) and key.secret_bytes != 0 and key.left_bytes > 0
    if is_usable:
        copy(thread.key, address, _KEY_BYTES)
        key.nonces += task.block_count
        for i in range(task.block_count):
            key.left_bytes -= task_block_at(task.blocks, i).length + TAG_BYTES
    leave(keyring.gate)
    return bool(is_usable)


@kernel
def _write_header(thread: Any, block: Any, nonce: int) -> None:
    words, key = words_at(block.frame, 3), words_at(block.key, 2)
    words[0], words[1] = key[0] ^ MAGIC_LOW, key[1] ^ MAGIC_HIGH
    words[PLAIN_LENGTH_AT // 8] = block.length
    copy(block.frame + LABEL_AT, thread.key + _LABEL_IN_KEY, LABEL_BYTES)
    digits = bytes_at(block.frame + NONCE_AT, HEAD_BYTES - NONCE_AT)
    for at in range(len(digits) - 1, -1, -1):
        digits[at], nonce = nonce & 0xFF, nonce >> 8


@kernel
def _seal(thread: Any, task: Any) -> bool:
    """Encrypt the blocks in a task's workspace into their slots."""
    if not (_take_nonces(thread, task) and _set_key(thread, thread.encrypt_init)):
        return False
    for i in range(task.block_count):
        block = task_block_at(task.blocks, i)
        if task.compares and crc32(0, block.plain, block.length) != block.checksum:
            block.checksum = MISMATCH
            continue
        _write_header(thread, block, np.int64(_key_at(thread.key, 0).nonces) + 1 + i)
        body = block.frame + HEAD_BYTES
        tag = body + block.length
        is_sealed = (
            _crypt(thread, thread.encrypt_init, block, body, block.plain)
            and _evp(thread, thread.cipher, tag, 0, 0) == 0
            and _evp(thread, thread.control, _GET_TAG, TAG_BYTES, tag) == 1
        )
        if not is_sealed:
            return False
        block.checksum = crc32(0, block.frame, HEAD_BYTES + block.length + TAG_BYTES)
    return True


@kernel
def _take(thread: Any, ciphers: Any) -> int:
    """Take the oldest queued task with the name of its key file; -1 if there is none."""
    index = -1
    enter(ciphers.gate)
    if ciphers.queue_head < ciphers.queue_tail:
        index = words_at(ciphers.queue, ciphers.task_count)[ciphers.queue_head % ciphers.task_count]
        ciphers.queue_head += 1
        task = task_at(ciphers.tasks, index)
        task.state = TaskState.CHECKING.value
        if not task.is_cancelled:
            copy(thread.path, _keyring_at(task.keyring, 0).path, PATH_BYTES)
    leave(ciphers.gate)
    return int(index)


@kernel
def _run(thread: Any, ciphers: Any, task: Any) -> bool:
    """Look at the key file, which may block, and only then claim the session's memory."""
    if task.is_cancelled:
        return False
    if _syscall(thread.statx, _AT_FDCWD, thread.path, 0, _STATX_BASIC_STATS, thread.scratch) != 0:
        return False
    enter(ciphers.gate)
    is_wanted = task.is_cancelled == 0
    if is_wanted:
        task.state = TaskState.RUNNING.value
    leave(ciphers.gate)
    if not is_wanted:
        return False
    has_succeeded = _seal(thread, task) if task.sealing else _open(thread, task)
    _evp(thread, thread.reset, 0, 0, 0)  # the thread keeps no key that may be destroyed
    bytes_at(thread.key, _KEY_BYTES)[:] = 0
    return bool(has_succeeded)


@kernel
def run_tasks(address: int) -> None:
    """Run a lane's tasks as the THREAD at this address, until it is told to stop."""
    thread = _thread_at(address, 0)
    ciphers = ciphers_at(thread.ciphers, 0)
    while load_acquire(address) == 0:
        silence(ciphers.work_fd, thread.scratch)  # a semaphore, so this waits for a task
        index = _take(thread, ciphers)
        if index < 0:
            continue
        task, begun_at = task_at(ciphers.tasks, index), monotonic_ns(thread.scratch)
        task.has_failed = not _run(thread, ciphers, task)
        task.spent_ns = monotonic_ns(thread.scratch) - begun_at
        store_release(state_address(ciphers, index), TaskState.DONE.value)
        ring(ciphers.wake_fd, thread.scratch)
