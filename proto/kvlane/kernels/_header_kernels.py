"""Write a command's header and check a response's, for the driver and the cluster's sender."""

from __future__ import annotations

from typing import Any

import numpy as np

from kvlane.capsule import (
    COMMAND_HEADER,
    COMMAND_MAGIC,
    DESCRIPTOR,
    HEADER_BYTES,
    KEY_RESULT,
    RESPONSE_HEADER,
    RESPONSE_MAGIC,
    CommandStatus,
    Opcode,
)
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import accessor, words_at
from kvlane.kernels.native.records import Address
from kvlane.limits import CAPSULE_VERSION, KEY_BYTES, MAX_CAPSULE_BYTES

_HEADER_WORDS = HEADER_BYTES // 8
_DESCRIPTOR_BYTES, _RESULT_BYTES = DESCRIPTOR.itemsize, KEY_RESULT.itemsize
_LAST_STATUS = int(max(CommandStatus))


def _signed(header: Any) -> np.dtype[Any]:
    """Return the layout with signed words for session and boot id, which kernels can read."""
    fields = dict(header.fields)
    fields["session"] = "<i8", fields["session"][1]
    if boot_id := fields.pop("boot_id", None):
        fields |= {"boot_low": ("<i8", boot_id[1]), "boot_high": ("<i8", boot_id[1] + 8)}
    formats, offsets = zip(*fields.values(), strict=True)
    return np.dtype(
        {"names": list(fields), "formats": formats, "offsets": offsets, "itemsize": HEADER_BYTES}
    )


class CommandHeader:
    """The fields of ``COMMAND_HEADER`` that kernels write."""

    magic: int
    version: int
    opcode: int
    flags: int
    command_id: int
    key_count: int
    session: int
    length: int
    descriptor_count: int
    part_offset: int


class ResponseHeader:
    """The fields of ``RESPONSE_HEADER``."""

    magic: int
    version: int
    opcode: int
    status: int
    command_id: int
    key_count: int
    session: int
    length: int
    result: int
    boot_low: int
    boot_high: int


class Descriptor:
    """The fields of ``DESCRIPTOR``."""

    addr: int  # in the host's memory
    rkey: int
    length: int
    checksum: int
    reserved: int


command_header_at = accessor(CommandHeader, _signed(COMMAND_HEADER))
response_at = accessor(ResponseHeader, _signed(RESPONSE_HEADER))
descriptor_at = accessor(Descriptor, DESCRIPTOR)


@kernel
def write_header(
    out: Address[CommandHeader],
    kind: tuple[int, int, int],
    command_id: int,
    session: int,
    key_count: int,
    descriptor_count: int,
) -> int:
    """Write all bytes of a command's header, and return the length of its capsule.

    ``kind`` is (opcode, command flags, part offset).
    """
    opcode, flags, part_offset = kind
    length = HEADER_BYTES + key_count * KEY_BYTES + descriptor_count * _DESCRIPTOR_BYTES
    words_at(Address(out), _HEADER_WORDS)[:] = 0
    header = command_header_at(out, 0)
    header.magic = COMMAND_MAGIC
    header.version = CAPSULE_VERSION
    header.opcode = opcode
    header.flags = flags
    header.command_id = command_id
    header.key_count = key_count
    header.session = session
    header.length = length
    header.descriptor_count = descriptor_count
    header.part_offset = part_offset
    return length


@kernel
def _results_nbytes(opcode: int, count: int) -> int:
    """The compiled twin of ``kvlane.capsule.results_nbytes``."""
    if opcode in (Opcode.STORE.value, Opcode.RETRIEVE.value, Opcode.OFFLOAD.value):
        return count * _RESULT_BYTES
    if opcode in (Opcode.EXIST.value, Opcode.DELETE.value):
        return (count + 3) & ~3
    return 0


@kernel
def is_malformed_response(data: Address[ResponseHeader], length: int) -> bool:
    """Return True unless the bytes are a whole response of our version."""
    if length < HEADER_BYTES or length > MAX_CAPSULE_BYTES:
        return True
    header = response_at(data, 0)
    if header.magic != RESPONSE_MAGIC or header.version != CAPSULE_VERSION:
        return True
    nbytes = HEADER_BYTES + _results_nbytes(int(header.opcode), int(header.key_count))
    return bool(
        int(header.length) != nbytes or length != nbytes or int(header.status) > _LAST_STATUS
    )
