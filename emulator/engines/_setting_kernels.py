"""The configuration of an mkey: new settings join the old, and decide its stages."""

from __future__ import annotations

from emulator.engines._layout_kernels import layout_bytes
from emulator.engines._signature_kernels import are_alike, copied_mask, field_bytes
from emulator.engines._stage_kernels import converted
from emulator.engines.state import (
    AUTOMATIC_COPY,
    BLOCK_SIZES,
    MAX_ENTRIES,
    MAX_SPAN_BYTES,
    MAX_STAGES,
    MEMORY,
    WIRE,
    Mkey,
    MkeySettings,
    Refusal,
    Setter,
    Signature,
    Stage,
)
from emulator.roce.state import Wqe
from kvlane.kernels.jit import kernel

_PARTS = int(Setter.ACCESS | Setter.LAYOUT | Setter.SIGNATURE | Setter.CRYPTO)


@kernel
def _is_layout_sound(settings: MkeySettings, wqe: Wqe) -> bool:
    if settings.repeats < 1 or not 0 <= wqe.num_sge <= MAX_ENTRIES:
        return False
    room, round_bytes = MAX_SPAN_BYTES // settings.repeats, 0
    for index in range(wqe.num_sge):
        for nbytes in (wqe.sge_length[index], settings.skips[index]):
            if not 0 <= nbytes <= room:
                return False
            room -= nbytes
        round_bytes += wqe.sge_length[index]
    return bool(round_bytes == wqe.length)


@kernel
def _is_domain_sound(settings: MkeySettings, domain: int) -> bool:
    kind = settings.signature[domain]
    is_known = Signature.CRC32.value <= kind <= Signature.T10DIF_CSUM.value
    return bool(
        kind == Signature.NONE.value or (is_known and settings.block_bytes[domain] in BLOCK_SIZES)
    )


@kernel
def _are_sound(settings: MkeySettings, wqe: Wqe) -> bool:
    """Check the sizes on which the NIC's buffers depend, since a program can write any value."""
    if settings.setters & Setter.LAYOUT.value and not _is_layout_sound(settings, wqe):
        return False
    if settings.setters & Setter.CRYPTO.value and settings.unit_bytes not in BLOCK_SIZES:
        return False
    if settings.setters & Setter.SIGNATURE.value:
        return _is_domain_sound(settings, MEMORY) and _is_domain_sound(settings, WIRE)
    return True


@kernel
def _set_layout(mkey: Mkey, settings: MkeySettings, wqe: Wqe) -> None:
    mkey.entry_count, mkey.repeats, mkey.round_bytes = wqe.num_sge, settings.repeats, wqe.length
    for index in range(MAX_ENTRIES):
        is_used = index < wqe.num_sge
        mkey.entry_addr[index] = wqe.sge_addr[index] if is_used else 0
        mkey.entry_bytes[index] = wqe.sge_length[index] if is_used else 0
        mkey.entry_lkey[index] = wqe.sge_lkey[index] if is_used else 0
        mkey.skips[index] = settings.skips[index] if is_used else 0


@kernel
def _set_crypto(mkey: Mkey, settings: MkeySettings) -> None:
    mkey.dek, mkey.key_tag, mkey.unit_bytes = settings.dek, settings.key_tag, settings.unit_bytes
    mkey.tweak_low, mkey.tweak_high = settings.tweak_low, settings.tweak_high
    mkey.encrypts_on_tx, mkey.signs_first = settings.encrypts_on_tx, settings.signs_first


@kernel
def _set_signature(mkey: Mkey, settings: MkeySettings) -> None:
    mkey.check_mask, mkey.copy_mask = settings.check_mask, settings.copy_mask
    for domain in (MEMORY, WIRE):
        mkey.signature[domain] = settings.signature[domain]
        mkey.block_bytes[domain] = settings.block_bytes[domain]
        mkey.has_seed[domain] = settings.has_seed[domain]
        mkey.app_tag[domain] = settings.app_tag[domain]
        mkey.ref_tag[domain] = settings.ref_tag[domain] & 0xFFFFFFFF
        mkey.dif_flags[domain] = settings.dif_flags[domain]


@kernel
def _add_stage(mkey: Mkey, kind: int, data_bytes: int) -> None:
    stage = mkey.stage_count
    memory_field = field_bytes(mkey, MEMORY) if kind & Stage.MEMORY_FIELDS.value else 0
    wire_field = field_bytes(mkey, WIRE) if kind & Stage.WIRE_FIELDS.value else 0
    memory_bytes, wire_bytes = data_bytes + memory_field, data_bytes + wire_field
    mkey.stage_kind[stage], mkey.data_bytes[stage] = kind, data_bytes
    mkey.memory_bytes[stage], mkey.wire_bytes[stage] = memory_bytes, wire_bytes
    mkey.memory_length[stage] = mkey.wire_length
    mkey.wire_length = converted(mkey.wire_length, data_bytes, memory_bytes, wire_bytes)
    mkey.stage_count += 1


@kernel
def _plan_stages(mkey: Mkey) -> int:
    """Order the stages by the table in mlx5dv_wr_set_mkey_crypto(3); return a ``Refusal``."""
    has_memory, has_wire = field_bytes(mkey, MEMORY) > 0, field_bytes(mkey, WIRE) > 0
    cipher_after = -1  # so many domains precede the cipher
    if mkey.setters & Setter.CRYPTO.value:
        cipher_after = int(mkey.encrypts_on_tx != 0) + int(mkey.signs_first != 0)
    if cipher_after == 1 and has_memory and has_wire:
        return Refusal.ORDER.value
    if (has_memory or has_wire) and mkey.copy_mask != AUTOMATIC_COPY and not are_alike(mkey):
        return Refusal.COPY_MASK.value
    mkey.stage_count, mkey.wire_length, mkey.copied_mask = 0, layout_bytes(mkey), copied_mask(mkey)
    for place in range(MAX_STAGES):
        if place == cipher_after:
            _add_stage(mkey, Stage.CIPHER.value, mkey.unit_bytes)
        if place == MEMORY and has_memory:
            kind = Stage.BOTH_FIELDS.value if are_alike(mkey) else Stage.MEMORY_FIELDS.value
            _add_stage(mkey, kind, mkey.block_bytes[MEMORY])
        if place == WIRE and has_wire and not are_alike(mkey):
            _add_stage(mkey, Stage.WIRE_FIELDS.value, mkey.block_bytes[WIRE])
    return Refusal.NONE.value


@kernel
def apply_settings(mkey: Mkey, settings: MkeySettings, wqe: Wqe) -> int:
    """Carry out a configuration; return a ``Refusal``, after which ``mkey`` is useless."""
    if not _are_sound(settings, wqe):
        return Refusal.SETTINGS.value
    if settings.setters & Setter.ACCESS.value:
        mkey.access = settings.access
    if settings.setters & Setter.LAYOUT.value:
        _set_layout(mkey, settings, wqe)
    if settings.setters & Setter.CRYPTO.value:
        _set_crypto(mkey, settings)
    if settings.setters & Setter.SIGNATURE.value:
        _set_signature(mkey, settings)
    elif settings.setters & Setter.RESET_SIGNATURE.value:
        mkey.signature[MEMORY] = mkey.signature[WIRE] = Signature.NONE.value
    mkey.setters |= settings.setters & _PARTS
    return _plan_stages(mkey)
