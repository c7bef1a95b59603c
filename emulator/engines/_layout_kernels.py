"""An mkey's layout: the ranges of regions that make up its memory."""

from __future__ import annotations

from emulator.engines.state import Mkey, Refusal
from emulator.roce._memory_kernels import local_address, readable
from emulator.roce.state import OWNER_SHIFT, Nic
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.enums import AccessFlags


@kernel
def layout_bytes(mkey: Mkey) -> int:
    """Return the length of an mkey's memory."""
    return int(mkey.round_bytes * mkey.repeats)


@kernel
def piece_at(
    nic: Nic, mkey: Mkey, position: int, nbytes: int, access: int
) -> tuple[Address[bytes], int]:
    """Return the address of a position, and how many of ``nbytes`` follow it in one piece.

    The address is NULL if the entry's region does not allow ``access``.
    """
    check(0 <= position < layout_bytes(mkey))
    turn, offset, index = position // mkey.round_bytes, position % mkey.round_bytes, 0
    while offset >= mkey.entry_bytes[index]:
        offset -= mkey.entry_bytes[index]
        index += 1
    length = min(nbytes, int(mkey.entry_bytes[index] - offset))
    address = mkey.entry_addr[index] + turn * (mkey.entry_bytes[index] + mkey.skips[index]) + offset
    found = local_address(nic, mkey.pd, mkey.entry_lkey[index], address, length, access)
    if found == NULL:
        mkey.refusal, mkey.refused_entry = Refusal.ENTRY.value, index
    return found, length


@kernel
def read_layout(nic: Nic, mkey: Mkey, position: int, nbytes: int, target: Address[bytes]) -> bool:
    """Copy out of an mkey's memory; return False if a region refuses."""
    done = 0
    while done < nbytes:
        source, length = piece_at(nic, mkey, position + done, nbytes - done, 0)
        if source == NULL:
            return False
        copy(target + done, readable(nic, source, length, 0), length)
        done += length
    return True


@kernel
def write_layout(nic: Nic, mkey: Mkey, position: int, nbytes: int, source: Address[bytes]) -> bool:
    """Copy into an mkey's memory, up to its end; return False if a region refuses."""
    done, wanted = 0, min(nbytes, layout_bytes(mkey) - position)
    access = AccessFlags.LOCAL_WRITE.value
    while done < wanted:
        target, length = piece_at(nic, mkey, position + done, wanted - done, access)
        if target == NULL:
            return False
        if target >> OWNER_SHIFT != 0:
            call(nic.foreign_write, nic.foreign, target, source + done, length)
        else:
            copy(target, source + done, length)
        done += length
    return True
