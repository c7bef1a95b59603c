"""A cipher thread's work on stored blocks. It makes and reads the frames that ``Pipeline`` does."""

from __future__ import annotations

from dpu_agent.data.cipher import _recipe_kernels as recipes
from dpu_agent.data.cipher._recipe_kernels import BODY_AT, NONCE_AT, ORIGIN_AT
from dpu_agent.data.cipher.cipher_state import (
    MISMATCH,
    WORKSPACE_BYTES,
    Task,
    TaskBlock,
    TaskState,
    task_block_at,
)
from dpu_agent.data.cipher.key_state import ORIGIN_BYTES, SECRET_BYTES, key_at
from dpu_agent.offload import _codec_kernels as codecs
from dpu_agent.offload import _gcm_kernels as gcm
from dpu_agent.offload._keyring_kernels import find_key, is_key_of, take_nonces
from dpu_agent.offload._quantiser_kernels import quantise, restore
from dpu_agent.offload.thread_state import Thread
from kvlane.codecs.steps import NONCE_BYTES
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import bytes_at, copy, crc32
from kvlane.kernels.native.records import NULL, Address, Function
from kvlane.limits import KEY_BYTES

_LEVEL = 1


@kernel
def _use_key(thread: Thread, init: Address[Function]) -> bool:
    secret: Address[bytes] = Address(thread.key)  # the first field
    return gcm.set_key(thread, init, secret, key_at(thread.key, 0).secret_bytes)


@kernel
def _crypt(
    thread: Thread, block: TaskBlock, target: Address[bytes], source: Address[bytes]
) -> bool:
    """Give GCM the nonce, the frame's header, the block's key and the body."""
    return bool(
        gcm.begin(thread, block.frame + NONCE_AT)
        and gcm.feed(thread, NULL, block.frame, BODY_AT)
        and gcm.feed(thread, NULL, block.key, KEY_BYTES)
        and gcm.feed(thread, target, source, block.body_bytes)
    )


@kernel
def _is_unchanged(thread: Thread, block: TaskBlock) -> bool:
    """Compare a frame's checksum. Without one, and without a tag, that of its slot counts."""
    checksum = recipes.checksum_of(block.recipe)
    nbytes = block.body_bytes + recipes.added_bytes(block.recipe) - recipes.digest_bytes(checksum)
    if checksum:
        return codecs.has_digest(thread, checksum, block.frame, nbytes)
    if recipes.cipher_of(block.recipe):
        return True
    return bool(crc32(0, block.frame, nbytes) == block.checksum)


@kernel
def _decrypt(thread: Thread, task: Task, block: TaskBlock, target: Address[bytes]) -> bool:
    has_key = is_key_of(thread.key, block) or (
        find_key(thread, task, block) and _use_key(thread, thread.decrypt_init)
    )
    body = block.frame + BODY_AT
    is_decrypted = has_key and _crypt(thread, block, target, body)
    return bool(is_decrypted and gcm.check_tag(thread, body + block.body_bytes))


@kernel
def _has_room(task: Task, nbytes: int) -> bool:
    """Return whether a result between two steps fits into the workspace."""
    return bool(task.between + nbytes - task.workspace <= WORKSPACE_BYTES)


@kernel
def _open_frame(thread: Thread, task: Task, block: TaskBlock) -> bool:
    if not _is_unchanged(thread, block):
        return False
    compression, body = recipes.compression_of(block.recipe), block.frame + ORIGIN_AT
    # No step works in place, so they alternate between two places, and the last fills the block.
    is_quantised = recipes.quantiser_of(block.recipe) != 0
    expanded, spare = (task.between, block.plain) if is_quantised else (block.plain, task.between)
    room = recipes.quantised_bytes(block.recipe, block.length)
    check(not (compression or is_quantised) or _has_room(task, room))
    if recipes.cipher_of(block.recipe):
        body = spare if compression else expanded
        if not _decrypt(thread, task, block, body):
            return False
    if compression:
        if codecs.decompress(thread, compression, body, block.body_bytes, expanded, room) != room:
            return False
        body = expanded
    if is_quantised:
        return restore(thread, block, body)
    if body != block.plain:
        copy(block.plain, body, block.length)
    return True


@kernel
def open_frames(thread: Thread, task: Task) -> bool:
    """Decode a task's frames into its workspace; return whether all are sound and authentic."""
    check(task.state == TaskState.RUNNING.value)  # else the slots may be in other use
    for i in range(task.block_count):
        block = task_block_at(task.blocks, i)
        if not _open_frame(thread, task, block):
            return False
        block.checksum = crc32(0, block.plain, block.length)
    return True


@kernel
def _has_arrived_whole(task: Task, block: TaskBlock) -> bool:
    """Compare the host's checksum if that is still due, and note a mismatch."""
    if task.compares and crc32(0, block.plain, block.length) != block.checksum:
        block.checksum = MISMATCH
    return bool(block.checksum != MISMATCH)


@kernel
def shrink_blocks(thread: Thread, task: Task) -> bool:
    """Replace each block in the workspace by its compressed form, unless that is no shorter."""
    for i in range(task.block_count):
        block = task_block_at(task.blocks, i)
        if not _has_arrived_whole(task, block):
            continue
        compression, out = recipes.compression_of(block.recipe), task.between
        check(_has_room(task, codecs.compressed_bound(block.body_bytes)))
        if recipes.quantiser_of(block.recipe):
            quantise(thread, block, out)
            copy(block.plain, out, block.body_bytes)
            block.is_quantised = 1
        length = codecs.compress(thread, compression, _LEVEL, block.plain, block.body_bytes, out)
        if length < 0:
            return False
        if length < block.body_bytes:
            copy(block.plain, out, length)
            block.body_bytes = length
        else:
            block.recipe -= compression
    task.compares = 0
    return True


@kernel
def _encrypt(thread: Thread, block: TaskBlock, source: Address[bytes], nonce: int) -> bool:
    check(nonce > key_at(thread.key, 0).nonces)  # the earlier ones are used
    copy(block.frame + ORIGIN_AT, thread.key + SECRET_BYTES, ORIGIN_BYTES)
    digits = bytes_at(block.frame + NONCE_AT, NONCE_BYTES)
    for at in range(NONCE_BYTES - 1, -1, -1):
        digits[at], nonce = nonce & 0xFF, nonce >> 8
    body = block.frame + BODY_AT
    is_encrypted = _crypt(thread, block, body, source)
    return bool(is_encrypted and gcm.write_tag(thread, body + block.body_bytes))


@kernel
def _seal_frame(thread: Thread, task: Task, block: TaskBlock, nonce: int) -> bool:
    recipes.write_header(block)
    cipher, body = recipes.cipher_of(block.recipe), block.plain
    if recipes.quantiser_of(block.recipe) and not block.is_quantised:
        check(_has_room(task, block.body_bytes))
        body = task.between if cipher else block.frame + ORIGIN_AT
        quantise(thread, block, body)
    elif not cipher:
        copy(block.frame + ORIGIN_AT, body, block.body_bytes)
    if cipher and not _encrypt(thread, block, body, nonce):
        return False
    checksum = recipes.checksum_of(block.recipe)
    nbytes = block.body_bytes + recipes.added_bytes(block.recipe)
    summed = nbytes - recipes.digest_bytes(checksum)
    digest = block.frame + summed
    if checksum and not codecs.write_digest(thread, checksum, block.frame, summed, digest):
        return False
    block.checksum = crc32(0, block.frame, nbytes)
    return True


@kernel
def seal_frames(thread: Thread, task: Task) -> bool:
    """Make frames in a task's slots from the bodies in its workspace."""
    check(task.state == TaskState.RUNNING.value)  # else the slots may be in other use
    cipher = recipes.cipher_of(task_block_at(task.blocks, 0).recipe)
    if cipher and not (take_nonces(thread, task, cipher) and _use_key(thread, thread.encrypt_init)):
        return False
    first_nonce = key_at(thread.key, 0).nonces + 1
    for i in range(task.block_count):
        block = task_block_at(task.blocks, i)
        check(recipes.cipher_of(block.recipe) == cipher)
        if _has_arrived_whole(task, block) and not _seal_frame(
            thread, task, block, first_nonce + i
        ):
            return False
    return True
