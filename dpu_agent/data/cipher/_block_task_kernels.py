"""The cipher tasks of a STORE or RETRIEVE, as the lane fills them and takes their results."""

from __future__ import annotations

from dpu_agent.cache import _shared_store_kernels as store_kernels
from dpu_agent.data import _capsule_kernels as capsules
from dpu_agent.data._posting_kernels import seek_key
from dpu_agent.data._transfer_kernels import block_in
from dpu_agent.data.arena import SEEN
from dpu_agent.data.cipher import _recipe_kernels as recipes
from dpu_agent.data.cipher.cipher_state import (
    LINE_BYTES,
    LONGEST_SHRUNK_BYTES,
    MISMATCH,
    TASK_BLOCKS,
    TASK_BYTES,
    WORKSPACE_BYTES,
    Ciphers,
    Task,
    TaskBlock,
    TaskKind,
    task_block_at,
)
from dpu_agent.data.state import Command, Connection, Serving, server_at
from kvlane.capsule import HEADER_BYTES, CommandFlags, KeyStatus, Opcode
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import KEY_BYTES

_CHECKSUM = int(CommandFlags.CHECKSUM)


@kernel
def _key_address(command: Command, position: int) -> Address[int]:
    check(0 <= position < command.key_count)
    return Address(command.capsule + HEADER_BYTES + position * KEY_BYTES)


@kernel
def _longest_bytes(ciphers: Ciphers, recipe: int) -> int:
    if recipes.compression_of(recipe) or recipes.quantiser_of(recipe):
        return int(min(ciphers.longest_bytes, LONGEST_SHRUNK_BYTES))
    return int(ciphers.longest_bytes)


@kernel
def _can_open(
    ciphers: Ciphers,
    connection: Connection,
    command: Command,
    at: int,
    frame: Address[bytes],
    nbytes: int,
) -> bool:
    """Return whether the threads know a block's steps, and its sizes and the host's buffer suit."""
    recipe = recipes.read_recipe(frame, nbytes, _key_address(command, at))
    if recipe == recipes.NO_RECIPE or not recipes.is_among(recipe, ciphers.algorithms):
        return False
    if recipes.cipher_of(recipe) and connection.keyring == NULL:
        return False
    plain, body = recipes.plain_length(frame), nbytes - recipes.added_bytes(recipe)
    quantised = recipes.quantised_bytes(recipe, plain)
    if not 0 < body <= quantised or plain > _longest_bytes(ciphers, recipe):
        return False
    if body < quantised and not recipes.compression_of(recipe):
        return False
    buffer, part = as_int(capsules.descriptor_of(command, at).length), command.part_offset
    return bool(plain <= buffer if part == capsules.WHOLE else 0 < buffer <= plain - part)


@kernel
def suits_threads(
    serving: Serving, ciphers: Ciphers, connection: Connection, command: Command
) -> bool:
    """Return whether the threads can encode or decode all blocks of a command."""
    server, slots = server_at(serving.server, 0), capsules.slots_of(command)
    is_store = command.opcode == Opcode.STORE.value
    can_seal = connection.recipe != 0 and recipes.is_among(connection.recipe, ciphers.algorithms)
    if server.pool_copier != SEEN or (is_store and not can_seal):
        return False
    for i in range(len(slots)):
        if slots[i] < 0:
            continue
        if is_store:
            length = as_int(capsules.descriptor_of(command, i).length)
            suits = length <= _longest_bytes(ciphers, connection.recipe)
            suits = suits and recipes.quantised_bytes(connection.recipe, length) > 0
        else:
            frame, nbytes = block_in(server, serving.store, slots[i])
            suits = _can_open(ciphers, connection, command, i, frame, nbytes)
        if not suits:
            return False
    return True


@kernel
def _describe_frame(serving: Serving, command: Command, block: TaskBlock) -> None:
    slot = capsules.slots_of(command)[block.position]
    check(slot >= 0)
    block.frame, nbytes = block_in(server_at(serving.server, 0), serving.store, slot)
    block.recipe = recipes.read_recipe(block.frame, nbytes, block.key)
    block.length = recipes.plain_length(block.frame)
    block.body_bytes = nbytes - recipes.added_bytes(block.recipe)
    check(0 < block.body_bytes <= block.length)  # as ``_can_open`` has found
    block.checksum = as_int(serving.store.table[slot].checksum)
    block.output, block.output_bytes = block.plain, block.length
    if command.part_offset != capsules.WHOLE:
        block.output += command.part_offset
        block.output_bytes = as_int(capsules.descriptor_of(command, block.position).length)
        check(command.part_offset + block.output_bytes <= block.length)


@kernel
def fill(serving: Serving, connection: Connection, command: Command, task: Task) -> None:
    """Give a task the command's next blocks."""
    check(task.block_count == 0)
    is_store, used = command.opcode == Opcode.STORE.value, 0
    task.task_kind = TaskKind.SHRINK.value if is_store else TaskKind.OPEN.value
    task.compares = is_store and command.command_flags & _CHECKSUM != 0
    while command.next_key < command.key_count and task.block_count < TASK_BLOCKS:
        block = task_block_at(task.blocks, task.block_count)
        block.position, block.plain = command.next_key, task.workspace + used
        block.key = _key_address(command, block.position)
        if is_store:
            descriptor = capsules.descriptor_of(command, block.position)
            block.length, block.is_quantised = as_int(descriptor.length), 0
            block.body_bytes = recipes.quantised_bytes(connection.recipe, block.length)
            block.recipe, block.checksum = connection.recipe, as_int(descriptor.checksum)
        else:
            _describe_frame(serving, command, block)
        if used > 0 and used + block.length > TASK_BYTES:
            return
        if not is_store and recipes.cipher_of(block.recipe):
            task.keyring = connection.keyring
        task.block_count += 1
        used += block.length + -block.length % LINE_BYTES
        check(block.length > 0 and used <= WORKSPACE_BYTES)
        task.between = task.workspace + used
        seek_key(command, block.position + 1)


@kernel
def place_frames(serving: Serving, connection: Connection, command: Command, task: Task) -> bool:
    """Trim a STORE's slots to their frames, which may move them; False if one does not fit."""
    task.task_kind = TaskKind.SEAL.value
    task.keyring = connection.keyring if recipes.cipher_of(connection.recipe) else NULL
    for i in range(task.block_count):
        block = task_block_at(task.blocks, i)
        if block.checksum == MISMATCH:
            continue
        slot = capsules.slots_of(command)[block.position]
        check(slot >= 0 and 0 < block.body_bytes <= block.length)
        nbytes = block.body_bytes + recipes.added_bytes(block.recipe)
        if not store_kernels.trim(serving.store, slot, nbytes):
            return False
        block.frame = block_in(server_at(serving.server, 0), serving.store, slot)[0]
        if CHECKS:
            check(serving.store.table[slot].length == nbytes)
    return True


@kernel
def write_results(command: Command, task: Task) -> None:
    check(task.task_kind in (TaskKind.OPEN.value, TaskKind.SEAL.value) and not task.has_failed)
    for i in range(task.block_count):
        block = task_block_at(task.blocks, i)
        result = capsules.results_of(command)[block.position]
        if block.checksum == MISMATCH:
            check(task.task_kind == TaskKind.SEAL.value)
            result.status = KeyStatus.CHECKSUM_MISMATCH.value
            continue
        result.checksum = block.checksum
        if task.task_kind == TaskKind.OPEN.value:
            result.length = block.output_bytes


@kernel
def count_blocks(serving: Serving, ciphers: Ciphers, command: Command) -> None:
    """Count the blocks of a command whose tasks have all succeeded."""
    slots, results = capsules.slots_of(command), capsules.results_of(command)
    for i in range(len(slots)):
        if slots[i] < 0 or results[i].status != KeyStatus.OK.value:
            continue
        if command.opcode == Opcode.STORE.value:
            ciphers.encoded_blocks += 1
            ciphers.plain_bytes += as_int(capsules.descriptor_of(command, i).length)
            ciphers.encoded_bytes += as_int(serving.store.table[slots[i]].length)
        else:
            ciphers.decoded_blocks += 1


@kernel
def restore_checksums(serving: Serving, command: Command) -> None:
    """Give a RETRIEVE's results the frames' checksums again, which the offload server compares."""
    slots, results = capsules.slots_of(command), capsules.results_of(command)
    for i in range(len(slots)):
        if slots[i] >= 0:
            results[i].checksum = serving.store.table[slots[i]].checksum
