"""The stages with fields: they check and strip one domain's, and generate the other's.

The CRCs are ISA-L's. Bit 7 of a mask is a field's first byte.
"""

from __future__ import annotations

from emulator.engines.state import (
    AUTOMATIC_COPY,
    MEMORY,
    NEXT_BLOCK,
    WIRE,
    BadField,
    DifFlags,
    Engines,
    Mkey,
    Signature,
)
from emulator.wire._byte_kernels import get_be, get_be64, put_be
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import copy, stack_bytes
from kvlane.kernels.native.records import Address

_GUARD_MASK, _APP_TAG_MASK, _REF_TAG_MASK = 0xC0, 0x30, 0x0F
_APP_TAG_AT, _REF_TAG_AT = 2, 4
_ONES_16, _ONES_32 = 0xFFFF, 0xFFFFFFFF


@kernel
def field_bytes(mkey: Mkey, domain: int) -> int:
    """Return the length of a domain's fields."""
    if mkey.signature[domain] == Signature.NONE.value:
        return 0
    return 4 if mkey.signature[domain] <= Signature.CRC32C.value else 8


@kernel
def _is_dif(mkey: Mkey, domain: int) -> bool:
    return bool(mkey.signature[domain] >= Signature.T10DIF_CRC.value)


@kernel
def are_alike(mkey: Mkey) -> bool:
    """Whether both domains have one type of field after blocks of one size."""
    is_same = mkey.signature[MEMORY] == mkey.signature[WIRE] != Signature.NONE.value
    are_difs = _is_dif(mkey, MEMORY) and _is_dif(mkey, WIRE)
    return bool((is_same or are_difs) and mkey.block_bytes[MEMORY] == mkey.block_bytes[WIRE])


@kernel
def copied_mask(mkey: Mkey) -> int:
    """Return the bytes that pass from field to field. libmlx5 chooses those with equal settings."""
    if not are_alike(mkey):
        return 0
    if mkey.copy_mask != AUTOMATIC_COPY:
        return int(mkey.copy_mask)
    if not _is_dif(mkey, MEMORY):
        return 0xFF
    is_same = mkey.signature[MEMORY] == mkey.signature[WIRE]
    mask = _GUARD_MASK if is_same and mkey.has_seed[MEMORY] == mkey.has_seed[WIRE] else 0
    mask |= _APP_TAG_MASK if mkey.app_tag[MEMORY] == mkey.app_tag[WIRE] else 0
    return mask | (_REF_TAG_MASK if mkey.ref_tag[MEMORY] == mkey.ref_tag[WIRE] else 0)


@kernel
def _ip_checksum(seed: int, block: Address[bytes], nbytes: int) -> int:
    """Return the checksum of RFC 1071."""
    total = seed
    for offset in range(0, nbytes, 2):
        total += get_be(block + offset, 2)
    while total > _ONES_16:
        total = (total & _ONES_16) + (total >> 16)
    return total ^ _ONES_16


@kernel
def _put_le(address: Address[bytes], value: int, nbytes: int) -> None:
    for index in range(nbytes):
        put_be(address + index, value >> 8 * index, 1)


@kernel
def _put_field(
    engines: Engines,
    mkey: Mkey,
    domain: int,
    number: int,
    block: Address[bytes],
    target: Address[bytes],
) -> None:
    """Compute the field of a block. All but ``crc32_iscsi`` and the guard invert both ends."""
    kind, nbytes = mkey.signature[domain], int(mkey.block_bytes[domain])
    seed = -1 if mkey.has_seed[domain] else 0
    if kind == Signature.CRC32.value:
        put_be(target, call(engines.crc32_ieee, ~seed & _ONES_32, block, nbytes, 0), 4)
    elif kind == Signature.CRC32C.value:
        _put_le(target, ~call(engines.crc32_iscsi, block, nbytes, seed & _ONES_32, 0), 4)
    elif kind == Signature.CRC64.value:
        _put_le(target, call(engines.crc64_rocksoft_refl, ~seed, block, nbytes, 0), 8)
    else:
        if kind == Signature.T10DIF_CRC.value:
            put_be(target, call(engines.crc16_t10dif, seed & _ONES_16, block, nbytes, 0), 2)
        else:
            put_be(target, _ip_checksum(seed & _ONES_16, block, nbytes), 2)
        step = 1 if mkey.dif_flags[domain] & DifFlags.REF_REMAP.value else 0
        put_be(target + _APP_TAG_AT, mkey.app_tag[domain], 2)
        put_be(target + _REF_TAG_AT, mkey.ref_tag[domain] + step * number, 4)


@kernel
def _checked_mask(mkey: Mkey, domain: int, given: Address[bytes]) -> int:
    """Return the mask of the bytes to compare, without a guard that the tags let escape."""
    flags = mkey.dif_flags[domain] if _is_dif(mkey, domain) else 0
    if flags == 0 or get_be(given + _APP_TAG_AT, 2) != _ONES_16:
        return int(mkey.check_mask)
    escapes = flags & DifFlags.APP_ESCAPE.value != 0
    if flags & DifFlags.APP_REF_ESCAPE.value:  # libmlx5 then drops the other flag
        escapes = get_be(given + _REF_TAG_AT, 4) == _ONES_32
    return int(mkey.check_mask & ~_GUARD_MASK if escapes else mkey.check_mask)


@kernel
def _value_of(mkey: Mkey, domain: int, part: int, field: Address[bytes]) -> int:
    if part == BadField.APP_TAG.value:
        return get_be(field + _APP_TAG_AT, 2)
    if part == BadField.REF_TAG.value:
        return get_be(field + _REF_TAG_AT, 4)
    if mkey.signature[domain] == Signature.CRC64.value:
        return get_be64(field)
    return get_be(field, 2 if _is_dif(mkey, domain) else 4)


@kernel
def _check_field(
    engines: Engines,
    mkey: Mkey,
    domain: int,
    number: int,
    block: Address[bytes],
    given: Address[bytes],
) -> None:
    """Compare a block with its field. An mkey keeps its first error."""
    room = stack_bytes(8)
    right: Address[bytes] = Address(room.ctypes.data)
    _put_field(engines, mkey, domain, number, block, right)
    mask, nbytes = _checked_mask(mkey, domain, given), field_bytes(mkey, domain)
    for index in range(nbytes):
        if mask & 0x80 >> index == 0 or get_be(given + index, 1) == as_int(room[index]):
            continue
        engines.has_bad_field = 1
        if mkey.bad_field == BadField.NONE.value:
            part = BadField.APP_TAG.value if index < _REF_TAG_AT else BadField.REF_TAG.value
            is_guard = index < _APP_TAG_AT or not _is_dif(mkey, domain)
            mkey.bad_field = BadField.GUARD.value if is_guard else part
            mkey.actual = _value_of(mkey, domain, mkey.bad_field, right)
            mkey.expected = _value_of(mkey, domain, mkey.bad_field, given)
            mkey.bad_offset = number * (mkey.block_bytes[domain] + nbytes)
        return


@kernel
def _is_spoiled(engines: Engines, mkey: Mkey, stage: int, number: int, is_new: bool) -> bool:
    """Whether a fault has chosen this block. It stays chosen while its message is repeated."""
    if mkey.spoiled_message != engines.message:
        return False
    if mkey.spoiled_block == NEXT_BLOCK and is_new and engines.spoils > 0:
        mkey.spoiled_stage, mkey.spoiled_block = stage, number
        engines.spoils -= 1
    return bool(mkey.spoiled_block == number and mkey.spoiled_stage == stage)


@kernel
def run_fields(
    engines: Engines,
    mkey: Mkey,
    stage: int,
    number: int,
    source: Address[bytes],
    nbytes: int,
    target: Address[bytes],
) -> int:
    """Convert blocks from the one with ``number`` on; return the length of the result.

    A last block that is not whole passes as it is, and a field that is not whole is not checked.
    """
    data_bytes = int(mkey.data_bytes[stage])
    memory_field = int(mkey.memory_bytes[stage]) - data_bytes
    wire_field = int(mkey.wire_bytes[stage]) - data_bytes
    came, goes = (MEMORY, WIRE) if engines.is_outward else (WIRE, MEMORY)
    stripped, added = (
        (memory_field, wire_field) if engines.is_outward else (wire_field, memory_field)
    )
    made = 0
    for offset in range(0, nbytes, data_bytes + stripped):
        block, place, left = source + offset, target + made, nbytes - offset
        copy(place, block, min(left, data_bytes))
        if left < data_bytes:
            return made + left
        if added > 0:
            _put_field(engines, mkey, goes, number, block, place + data_bytes)
        # A block belongs to the packet with its last byte, so each is checked once.
        is_new = engines.new_from < number * (data_bytes + stripped) + data_bytes <= engines.new_to
        if _is_spoiled(engines, mkey, stage, number, is_new):
            put_be(place + data_bytes - 1, get_be(place + data_bytes - 1, 1) ^ 1, 1)
        if stripped > 0 and left >= data_bytes + stripped:
            if is_new:
                _check_field(engines, mkey, came, number, place, block + data_bytes)
            for index in range(added):
                if mkey.copied_mask & 0x80 >> index:
                    copy(place + data_bytes + index, block + data_bytes + index, 1)
        made += data_bytes + added
        number += 1
    return made
