"""A Key Value command of an agent that works alone, as a sequence of capsules.

Blocks cannot be overwritten, so a new value takes the key's other place, and then the old block is
deleted. A crash between the two leaves both, and the first place counts.

A command has five keys of blocks. ``asked``, ``old`` and ``new`` are sets of them, as bits.
"""

from __future__ import annotations

from enum import IntEnum, auto

import numpy as np

from dpu_agent.nvmeof.data._queue_kernels import entry_of
from dpu_agent.nvmeof.data.records import (
    KEYS_AT,
    LENGTH_BYTES,
    MARKS_AT,
    Command,
    Session,
    controller_at,
    queue_at,
)
from dpu_agent.nvmeof.limits import MAX_NVME_KEY_BYTES
from dpu_agent.nvmeof.wire import ONLY_IF_ABSENT, ONLY_IF_PRESENT, Kv, Status
from kvlane.capsule import (
    COMMAND_MAGIC,
    DESCRIPTOR,
    HEADER_BYTES,
    HEARTBEAT_KEY,
    CommandFlags,
    CommandStatus,
    KeyStatus,
    Opcode,
)
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import bytes_at, copy, words_at
from kvlane.kernels.native.records import Address, Function
from kvlane.limits import CAPSULE_VERSION, KEY_BYTES


class Step(IntEnum):
    """The purpose of a capsule, or from ``FIRST_MEMBER_STEP`` on of a question to the member."""

    DONE = 0
    FIND = auto()
    TIDY = auto()
    """Delete the blocks that the first hides, so that no eviction uncovers them."""
    COUNT = auto()
    """Count an Exist as one lookup."""
    READ = auto()
    READ_PART = auto()
    CLEAR = auto()
    """Delete the free places, because an evicted block may return after a crash."""
    WRITE = auto()
    UNDO = auto()
    REPLACE = auto()
    DELETE = auto()
    VERIFY = auto()
    """Check that the places which a FIND has shown have the newest value, or else locate it."""
    LOCATE = auto()
    BEGIN = auto()
    """Check a Store's condition, and choose its place."""
    END = auto()
    """Give the value its stamp and its copies, and end the older ones."""
    REFUSE = auto()
    """Log that a Delete is not confirmed."""


FIRST_MEMBER_STEP = int(Step.VERIFY)
OPCODES = np.full(len(Step), Opcode.DELETE, np.int64)
OPCODES[[Step.FIND, Step.COUNT]] = Opcode.EXIST
OPCODES[[Step.READ, Step.READ_PART]] = Opcode.RETRIEVE
OPCODES[Step.WRITE] = Opcode.STORE

_CHECK, FIRST, _SECOND, EMPTY, _NOWHERE = (1 << bit for bit in range(5))
"""An EXIST with the first key counts no lookup. The last has no block, and counts a miss."""
_KEY_COUNT, PLACES = 5, FIRST | _SECOND | EMPTY
_CHECK_KEY = np.frombuffer(HEARTBEAT_KEY, np.int64)
_OK = int(KeyStatus.OK)
_PERSISTENT, _PART = int(CommandFlags.PERSISTENT), int(CommandFlags.PART)
_DESCRIPTOR_BYTES = DESCRIPTOR.itemsize
_EMPTY_BLOCK_BYTES = 1
BUFFERS_RKEY = 1

STORE_STATUS, RETRIEVE_STATUS = np.full((2, 256), Status.INTERNAL_ERROR, np.int64).copy()
"""The NVMe status for each status of a key."""
STORE_STATUS[_OK] = RETRIEVE_STATUS[_OK] = Status.OK
STORE_STATUS[KeyStatus.NO_SPACE] = Status.CAPACITY_EXCEEDED
STORE_STATUS[[KeyStatus.BAD_LENGTH, KeyStatus.BAD_DATA]] = Status.INVALID_VALUE_SIZE
RETRIEVE_STATUS[KeyStatus.NOT_FOUND] = Status.KEY_DOES_NOT_EXIST
RETRIEVE_STATUS[KeyStatus.BAD_DATA] = Status.UNRECOVERED_ERROR


@kernel
def derive_keys(command: Command, table: Address[int], aes: Address[Function]) -> int:
    """Compute the keys of the command's blocks as ``KeyMap`` does; return a hash of them."""
    entry, address = entry_of(command), command.address + KEYS_AT
    length, keys = entry[5] >> 32 & 0xFF, words_at(address, 4 * _KEY_COUNT)
    check(0 < length <= MAX_NVME_KEY_BYTES)  # as admitted
    keys[0], keys[1] = entry[1], entry[7]
    for at in range(length, 16):
        bytes_at(address, 16)[at] = 0
    schedule = table + (length - 1) * LENGTH_BYTES
    call(aes, address, address, schedule, 0)
    low, high, marks = keys[0], keys[1], words_at(schedule + MARKS_AT, 4)
    for place in range(4):
        at = 4 + 4 * place
        keys[place] = _CHECK_KEY[place]
        keys[at], keys[at + 1], keys[at + 2] = low, high, low ^ marks[3]
        keys[at + 3] = high ^ marks[place % 3]
    keys[4 * _KEY_COUNT - 1] ^= 1 << 56
    return int(low)


@kernel
def ask(command: Command, step: int, keys: int) -> None:
    """Make a step with these keys the next one."""
    check(step != Step.DONE.value and 0 <= keys < 1 << _KEY_COUNT)
    check((keys == 0) == (step >= FIRST_MEMBER_STEP))  # only capsules have keys
    command.step, command.asked = step, keys


@kernel
def end(command: Command, status: int) -> None:
    """End the command."""
    command.step, command.status = Step.DONE.value, status


@kernel
def keys_with(command: Command, status: int) -> int:
    """Return the keys of the last EXIST or DELETE that have a status."""
    check(OPCODES[command.step] in (Opcode.EXIST.value, Opcode.DELETE.value))
    found, statuses = 0, command.reply
    for bit in range(_KEY_COUNT):
        if command.asked >> bit & 1:
            found |= (1 << bit) if statuses & 0xFF == status else 0
            statuses >>= 8
    return found


@kernel
def begin(command: Command) -> None:
    """Choose the first capsule."""
    if entry_of(command)[0] & 0xFF == Kv.DELETE.value:
        ask(command, Step.DELETE.value, PLACES)
    else:
        ask(command, Step.FIND.value, _CHECK | PLACES)


@kernel
def go_on(command: Command, has_files: int) -> None:
    """Choose the next capsule after a response, or end with a status."""
    step, status = command.step, command.reply & 0xFF
    check(Step.DONE.value < step < FIRST_MEMBER_STEP)
    is_deletion = OPCODES[step] == Opcode.DELETE.value
    if command.capsule_status == CommandStatus.OVER_QUOTA.value and step == Step.WRITE.value:
        end(command, Status.CAPACITY_EXCEEDED.value)
    elif command.capsule_status or (is_deletion and keys_with(command, KeyStatus.ABORTED.value)):
        end(command, Status.INTERNAL_ERROR.value)
    elif step in (Step.FIND.value, Step.TIDY.value):
        _after_find(command, has_files)
    elif step == Step.READ.value and status == KeyStatus.BAD_LENGTH.value:
        command.result = command.reply >> 32 & 0xFFFFFFFF
        ask(command, Step.READ_PART.value, command.asked)
    elif step in (Step.READ.value, Step.READ_PART.value):
        length = command.reply >> 32 & 0xFFFFFFFF if step == Step.READ.value else command.result
        command.result = 0 if command.old == EMPTY else length
        end(command, RETRIEVE_STATUS[status])
    elif step == Step.CLEAR.value:
        ask(command, Step.WRITE.value, command.new)
    elif step == Step.WRITE.value:
        _after_write(command, status)
    elif step == Step.UNDO.value:
        end(command, Status.INTERNAL_ERROR.value)
    elif step == Step.REPLACE.value or keys_with(command, _OK) or _is_forgiven(command):
        end(command, Status.OK.value)
    else:
        end(command, Status.KEY_DOES_NOT_EXIST.value)


@kernel
def blame_lack_of_room(command: Command) -> None:
    """Correct the status of a failed Store, during which the SSDs have lacked room.

    NOT_PERSISTENT alone does not tell full SSDs from failed ones.
    """
    has_failed = command.step == Step.DONE.value and command.status == Status.INTERNAL_ERROR.value
    if has_failed and entry_of(command)[0] & 0xFF == Kv.STORE.value:
        command.status = Status.CAPACITY_EXCEEDED.value


@kernel
def _is_forgiven(command: Command) -> bool:
    controller = controller_at(queue_at(command.queue, 0).controller, 0)
    nsid = entry_of(command)[0] >> 32 & 0xFFFFFFFF
    return bool(command.step == Step.DELETE.value and bytes_at(controller.forgiving + nsid, 1)[0])


@kernel
def _after_find(command: Command, has_files: int) -> None:
    hidden = 0
    if command.step == Step.FIND.value:
        taken = keys_with(command, _OK) & PLACES
        command.old = taken & -taken
        hidden = taken ^ command.old
    if hidden:
        ask(command, Step.TIDY.value, hidden)
    elif entry_of(command)[0] & 0xFF == Kv.STORE.value:
        _begin_store(command, has_files)
    else:
        look_at_value(command)


@kernel
def look_at_value(command: Command) -> None:
    """Read the value in ``old`` for a Retrieve, or count it for an Exist."""
    check(command.old in (0, FIRST, _SECOND, EMPTY))
    is_read = entry_of(command)[0] & 0xFF == Kv.RETRIEVE.value
    ask(command, Step.READ.value if is_read else Step.COUNT.value, command.old or _NOWHERE)


@kernel
def _begin_store(command: Command, has_files: int) -> None:
    """Check the conditions (KV 3.2.5), and choose a free place."""
    options = entry_of(command)[5] >> 32
    command.new = _SECOND if command.old == FIRST else FIRST
    if command.payload_bytes == 0:
        command.new = EMPTY
    if options & ONLY_IF_PRESENT and not command.old:
        end(command, Status.KEY_DOES_NOT_EXIST.value)
    elif options & ONLY_IF_ABSENT and command.old:
        end(command, Status.KEY_EXISTS.value)
    elif has_files:
        ask(command, Step.CLEAR.value, PLACES ^ command.old)
    else:
        ask(command, Step.WRITE.value, command.new)


@kernel
def _after_write(command: Command, status: int) -> None:
    check(command.new in (FIRST, _SECOND, EMPTY))
    check(command.new != command.old or command.new == EMPTY)  # no block is overwritten
    is_same = command.new == command.old
    if status == KeyStatus.NOT_PERSISTENT.value and not is_same:
        ask(command, Step.UNDO.value, command.new)
    elif status == _OK and command.old and not is_same:
        ask(command, Step.REPLACE.value, command.old)
    elif status == KeyStatus.EXISTS.value and is_same:
        end(command, Status.OK.value)
    else:
        end(command, STORE_STATUS[status])


@kernel
def write_capsule(command: Command, session: Session, capsule: Address[bytes]) -> int:
    """Write the capsule of the command's step; return its length."""
    check(Step.DONE.value < command.step < FIRST_MEMBER_STEP)
    opcode, end, count = OPCODES[command.step], capsule + HEADER_BYTES, 0
    for bit in range(_KEY_COUNT):
        if command.asked >> bit & 1:
            copy(end, command.address + KEYS_AT + bit * KEY_BYTES, KEY_BYTES)
            end += KEY_BYTES
            count += 1
    descriptors = 1 if opcode in (Opcode.STORE.value, Opcode.RETRIEVE.value) else 0
    check(count > 0 and (descriptors == 0 or count == 1))
    if descriptors:
        descriptor = words_at(end, 3)
        descriptor[0], descriptor[2] = command.payload, 0
        descriptor[1] = BUFFERS_RKEY | max(command.payload_bytes, _EMPTY_BLOCK_BYTES) << 32
        end += _DESCRIPTOR_BYTES
    flags = _PART if command.step == Step.READ_PART.value else 0
    if command.step == Step.WRITE.value and session.is_persistent:
        flags = _PERSISTENT
    header = words_at(Address(capsule), HEADER_BYTES // 8)
    header[0] = COMMAND_MAGIC | CAPSULE_VERSION << 32 | opcode << 40 | flags << 48
    header[1] = command.credit | count << 48
    header[2] = session.id
    header[3] = (end - capsule) | descriptors << 32
    header[4] = header[5] = header[6] = header[7] = 0
    return int(end - capsule)
