"""Parse command capsules, write response headers, and locate the arrays of a command.

Headers have the layout of ``kvlane.capsule`` and are read as 64-bit words. The assertions below
check the offsets that the shifts rely on.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.data.counting import Words
from dpu_agent.data.state import RESPONSE_BYTES, Command, Connection
from kvlane import capsule
from kvlane.capsule import HEADER_BYTES, CommandStatus, KeyStatus, Mark, Opcode
from kvlane.kernels._header_kernels import Descriptor, descriptor_at
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.rawmem import bytes_at, copy, table_accessor, words_at
from kvlane.kernels.native.records import Address, Records, dtype_of, field
from kvlane.limits import CAPSULE_VERSION, KEY_BYTES, MAX_CAPSULE_BYTES, MAX_KEYS_PER_CAPSULE


class Result:
    """KEY_RESULT with its three reserved zero bytes as the upper part of the status."""

    status: int = field("u4")
    length: int = field("u4")
    checksum: int = field("u4")
    generation: int = field("u4")


RESULT = dtype_of(Result)
RESULT_BYTES = RESULT.itemsize
KEY_WORDS = KEY_BYTES // 8
WHOLE = -1
"""The ``part_offset`` of a command that moves whole blocks."""
SUCCEEDED = (KeyStatus.OK.value, KeyStatus.EXISTS.value)
_HEADER_WORDS = HEADER_BYTES // 8
_DESCRIPTOR_BYTES = capsule.DESCRIPTOR.itemsize
_OPCODES = tuple(map(int, Opcode))
_LAST_STATUS = int(max(KeyStatus))
_PART, _STEP = int(capsule.CommandFlags.PART), int(capsule.CommandFlags.STEP)
_results_at = table_accessor(Result)


def offsets(dtype: Any, names: str) -> list[int]:
    """Return the byte offsets of the named fields."""
    return [dtype.fields[name][1] for name in names.split()]


_COMMAND, _RESPONSE = capsule.COMMAND_HEADER, capsule.RESPONSE_HEADER
_BOOT_ID_AT = offsets(_RESPONSE, "boot_id")[0]
assert offsets(_COMMAND, "magic version opcode flags command_id key_count") == [0, 4, 5, 6, 8, 14]
assert offsets(_COMMAND, "session length descriptor_count part_offset") == [16, 24, 28, 32]
assert offsets(_RESPONSE, "magic version opcode status command_id key_count") == [0, 4, 5, 6, 8, 12]
assert offsets(_RESPONSE, "session length result boot_id") == [16, 24, 28, 32]
assert capsule.KEY_RESULT.itemsize == RESULT_BYTES


@kernel
def keys_of(command: Command) -> Words:
    """Return the keys as the store takes them, with shape (n, 4)."""
    count = command.key_count
    check(count > 0 and HEADER_BYTES + count * KEY_BYTES <= command.capsule_bytes)
    words: Words = words_at(command.capsule + HEADER_BYTES, count * KEY_WORDS)
    return words.reshape((count, KEY_WORDS))


@kernel
def descriptor_of(command: Command, position: int) -> Descriptor:
    """Return the descriptor of one key of a STORE or RETRIEVE."""
    check(moves_payload(command.opcode) and 0 <= position < command.key_count)
    return descriptor_at(command.capsule + HEADER_BYTES + command.key_count * KEY_BYTES, position)


@kernel
def results_of(command: Command) -> Records[Result]:
    """Return the results in the response of a STORE or RETRIEVE."""
    check(moves_payload(command.opcode) and command.key_count <= MAX_KEYS_PER_CAPSULE)
    return _results_at(command.response + HEADER_BYTES, command.key_count)


@kernel
def statuses_of(command: Command) -> NDArray[np.uint8]:
    """Return the status bytes in the response of an EXIST or DELETE."""
    check(not moves_payload(command.opcode) and command.key_count <= MAX_KEYS_PER_CAPSULE)
    statuses: NDArray[np.uint8] = bytes_at(command.response + HEADER_BYTES, command.key_count)
    return statuses


@kernel
def slots_of(command: Command) -> Words:
    """Return the reserved or pinned slot of each key, or -1."""
    check(moves_payload(command.opcode) and command.key_count <= MAX_KEYS_PER_CAPSULE)
    slots: Words = words_at(command.slots, command.key_count)
    return slots


@kernel
def holds_slots(command: Command) -> bool:
    """Return whether a command that has checked its regions has a reserved or pinned slot."""
    if command.opcode in (Opcode.STORE.value, Opcode.RETRIEVE.value):
        for slot in slots_of(command):
            if slot >= 0:
                return True
    return False


@kernel
def moves_payload(opcode: int) -> bool:
    """Return whether commands with this opcode have descriptors."""
    return opcode in (Opcode.STORE.value, Opcode.RETRIEVE.value, Opcode.OFFLOAD.value)


@kernel
def has_step(command: Command) -> bool:
    """Return whether a RETRIEVE has a step. Like one of a later part, it counts as no use."""
    return bool(command.command_flags == _STEP and command.part_offset > 0)


@kernel
def read_command(connection: Connection, command: Command) -> int:
    """Copy the capsule's header into the record; return OK or the first reason to refuse it."""
    if command.capsule_bytes < HEADER_BYTES:
        command.opcode = command.command_id = command.key_count = 0
        return CommandStatus.BAD_LENGTH.value
    words = words_at(Address(command.capsule), _HEADER_WORDS)
    first, second, session, fourth = int(words[0]), int(words[1]), int(words[2]), int(words[3])
    command.opcode = opcode = (first >> 40) & 0xFF
    command.command_flags = flags = (first >> 48) & 0xFFFF
    command.command_id = second & 0xFFFFFFFF
    command.key_count = key_count = (second >> 48) & 0xFFFF
    wants_part = opcode == Opcode.RETRIEVE.value and (flags & _PART != 0 or flags == _STEP)
    command.part_offset = int(words[4]) & 0xFFFFFFFF if wants_part else WHOLE
    length, descriptor_count = fourth & 0xFFFFFFFF, (fourth >> 32) & 0xFFFF
    expected = HEADER_BYTES + key_count * KEY_BYTES + descriptor_count * _DESCRIPTOR_BYTES
    expected += command.part_offset if has_step(command) else 0
    wanted = key_count if moves_payload(opcode) else 0
    if first & 0xFFFFFFFF != capsule.COMMAND_MAGIC:
        return CommandStatus.BAD_MAGIC.value
    if (first >> 32) & 0xFF != CAPSULE_VERSION:
        return CommandStatus.BAD_VERSION.value
    if opcode not in _OPCODES:
        return CommandStatus.BAD_OPCODE.value
    if flags & ~capsule.KNOWN_FLAGS != 0 and not has_step(command):
        return CommandStatus.BAD_FLAGS.value
    if not 0 < key_count <= MAX_KEYS_PER_CAPSULE or descriptor_count != wanted:
        return CommandStatus.BAD_COUNT.value
    if length != expected or command.capsule_bytes != expected or expected > MAX_CAPSULE_BYTES:
        return CommandStatus.BAD_LENGTH.value
    if session != connection.session:
        return CommandStatus.BAD_SESSION.value
    if connection.in_flight >= connection.queue_depth:
        return CommandStatus.TOO_MANY_IN_FLIGHT.value
    return CommandStatus.OK.value


@kernel
def mark_of(command: Command) -> int:
    """Return the ``Mark`` of a MATCH or a check, and 0 for other commands."""
    if command.opcode != Opcode.MATCH.value and command.is_check == 0:
        return 0
    return int(words_at(Address(command.capsule), _HEADER_WORDS)[4] & 0xFFFFFFFF)


@kernel
def is_counted_match(command: Command) -> bool:
    """Return whether the keys of a MATCH count as lacked."""
    return mark_of(command) not in (Mark.TENTATIVE.value, Mark.REFRESH.value)


@kernel
def is_chain_hint(command: Command) -> bool:
    """Return whether the command is a check with the mark of a chain hint."""
    return bool(command.is_check != 0 and mark_of(command) == capsule.CHAIN_HINT)


@kernel
def patience_ns_of(command: Command) -> int:
    """Return the time for which a STORE may wait for room or a writer, or 0 if it names none."""
    return int(words_at(Address(command.capsule), _HEADER_WORDS)[4] & 0xFFFFFFFF) * 1_000_000


@kernel
def count_succeeded(command: Command) -> int:
    """Count the keys of a STORE or RETRIEVE that are OK or EXISTS."""
    results, count = results_of(command), 0
    for i in range(len(results)):
        if results[i].status in SUCCEEDED:
            count += 1
    return count


@kernel
def _finish_results(command: Command) -> tuple[int, int, int]:
    """Pad the results; return their count, their bytes and the header's ``result``."""
    count = command.key_count
    if command.status != CommandStatus.OK.value:
        return 0, 0, 0
    if command.opcode == Opcode.MATCH.value:
        check(0 <= command.matched <= count)
        return 0, 0, command.matched
    if moves_payload(command.opcode):
        if CHECKS:
            for result in results_of(command):
                check(result.status <= _LAST_STATUS)  # no internal status is sent
        return count, count * RESULT_BYTES, count_succeeded(command)
    padded, found = bytes_at(command.response + HEADER_BYTES, (count + 3) & ~3), 0
    for i in range(count):
        if padded[i] == KeyStatus.OK.value:
            found += 1
    padded[count:] = 0
    return count, len(padded), found


@kernel
def write_response(command: Command, session: int, boot_id: Address[bytes]) -> None:
    """Write the header in front of the results. ``boot_id`` has 16 bytes."""
    count, nbytes, result = _finish_results(command)
    command.response_bytes = HEADER_BYTES + nbytes
    check(command.response_bytes <= RESPONSE_BYTES)
    words = words_at(Address(command.response), _HEADER_WORDS)
    words[0] = capsule.RESPONSE_MAGIC | CAPSULE_VERSION << 32
    words[0] |= command.opcode << 40 | command.status << 48
    words[1] = command.command_id | count << 32
    words[2] = session
    words[3] = command.response_bytes | result << 32
    copy(command.response + _BOOT_ID_AT, boot_id, capsule.BOOT_ID_BYTES)
    words[6] = words[7] = 0


@kernel
def stored_length(connection: Connection, command: Command, position: int, most_bytes: int) -> int:
    """Return the bytes to reserve for a key of a STORE. The offload server trims a frame later."""
    length = int(as_int(descriptor_of(command, position).length))
    if not connection.has_pipeline or length == 0:
        return length
    bound = connection.frame_bytes + (length * connection.frame_bytes_per_mib >> 20)
    return int(min(bound, most_bytes))
