"""The pieces of memory that a send names, also through an indirect memory key."""

from __future__ import annotations

from emulator.engines._layout_kernels import layout_bytes, piece_at
from emulator.engines._setting_kernels import apply_settings
from emulator.engines._stage_kernels import memory_position
from emulator.engines.state import MKEY, Mkey, mkey_at, settings_at
from emulator.roce._memory_kernels import local_address
from emulator.roce._mkey_kernels import is_mkey
from emulator.roce.state import MAX_INLINE_BYTES, Qp, mr_at, nic_at, wqe_at
from emulator.sanitizer.state import MAX_PIECES, Piece, Sanitizer, piece_in
from kvlane.kernels.jit import kernel, shared_kernel
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.enums import SendFlags, WrOpcode

_MKEY_BYTES = MKEY.itemsize


@kernel
def _foreseen(sanitizer: Sanitizer, qp: Qp, position: int, key: int) -> Mkey:
    """Return a copy of an mkey with the settings that a send will find."""
    nic = nic_at(sanitizer.nic, 0)
    copy(sanitizer.mkey, mr_at(nic.mrs, (key >> 8) & nic.key_index_mask).mkey, _MKEY_BYTES)
    mkey = mkey_at(sanitizer.mkey, 0)
    for earlier in range(qp.sq_next, position):
        entry = earlier % qp.sq_size
        wqe = wqe_at(qp.sq, entry)
        if wqe.opcode == WrOpcode.CONFIGURE_MKEY.value and wqe.mw_key == key:
            settings = settings_at(Address(qp.inline_data + entry * MAX_INLINE_BYTES), 0)
            if apply_settings(mkey, settings, wqe) != 0:
                mkey.wire_length = 0
    return mkey


@kernel
def _add(pieces: Address[Piece], count: int, start: Address[bytes], nbytes: int) -> int:
    if start == NULL or count == MAX_PIECES:
        return count
    piece = piece_in(pieces, count)
    piece.start, piece.length = start, nbytes
    return count + 1


@shared_kernel
def list_pieces(sanitizer: Sanitizer, qp: Qp, position: int, pieces: Address[Piece]) -> int:
    """List the first pieces of the send at a position, without those of a wrong key; count them."""
    nic, wqe, count = nic_at(sanitizer.nic, 0), wqe_at(qp.sq, position % qp.sq_size), 0
    for index in range(0 if wqe.send_flags & SendFlags.INLINE.value else wqe.num_sge):
        key, address, nbytes = wqe.sge_lkey[index], wqe.sge_addr[index], wqe.sge_length[index]
        if not is_mkey(nic, key):
            count = _add(pieces, count, local_address(nic, qp.pd, key, address, nbytes, 0), nbytes)
            continue
        mkey = _foreseen(sanitizer, qp, position, key)
        if not 0 <= address <= mkey.wire_length - nbytes:
            continue
        offset = memory_position(mkey, address)
        end = min(memory_position(mkey, address + nbytes), layout_bytes(mkey))
        for _ in range(MAX_PIECES - count):
            if offset >= end:
                break
            start, length = piece_at(nic, mkey, offset, end - offset, 0)
            count = _add(pieces, count, start, length)
            offset += length
    return count
