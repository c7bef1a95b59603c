"""Explains why a key does not open a range of memory, as ``roce._memory_kernels`` decides it."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from emulator.engines.state import Refusal
from emulator.findings.mkeys import mkey_fault, mkey_of
from emulator.findings.reasons import Reason
from emulator.roce.engine import RoceEngine
from emulator.roce.regions import index_mask_of
from emulator.roce.state import MR_MKEY, MR_REGION, MR_WINDOW_2
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.records import RecordArray

_ADDRESS_MASK = (1 << 64) - 1
_WRITERS = AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_ATOMIC


class MemoryUse(NamedTuple):
    """A range that a request needs."""

    subject: str
    """Such as "WRITE of 8 bytes"."""
    key: int
    address: int
    length: int
    access: int
    pd: int
    qpn: int | None = None
    """The queue pair that a peer's request has reached; None for an lkey."""


def flag_names(access: int) -> str:
    """Name access flags as a C program does."""
    return " | ".join(f"IBV_ACCESS_{flag.name}" for flag in AccessFlags if flag & access)


def key_fault(regions: RecordArray, use: MemoryUse) -> Reason | None:
    """Return the first rule that a use breaks, or None."""
    fault = _broken_rule(regions, use)
    return fault and fault._replace(key=fault.key or use.key)


def _broken_rule(regions: RecordArray, use: MemoryUse) -> Reason | None:
    is_remote = use.qpn is not None
    side = "remote" if is_remote else "local"
    index = use.key >> 8 & index_mask_of(len(regions))
    region = regions[index] if 0 < index < len(regions) else None
    if region is None or not use.key or region.key != use.key:
        return _unknown_key(regions, use, side)
    if region.kind == MR_MKEY:
        subject = f"{use.subject} at {use.address & _ADDRESS_MASK:#x}"
        return _through_mkey(regions, region, subject, use.access)
    name = f"{'region' if region.kind == MR_REGION else 'window'} {use.key:#x}"
    if region.kind != MR_REGION and not is_remote:
        return Reason("local_key", f"{use.subject} uses {name} as its lkey", "use the region's")
    if region.pd != use.pd:
        cause = f"{use.subject} uses {name} of another protection domain"
        return Reason(f"{side}_domain", cause, "register the memory in that of the queue pair")
    if region.kind != MR_REGION and not region.length:
        return Reason("remote_window", f"{use.subject} uses {name}, which is not bound", "bind it")
    if region.kind == MR_WINDOW_2 and region.qpn != use.qpn:
        cause = f"{use.subject} uses {name}, which is bound to queue pair {int(region.qpn):#x}"
        return Reason("remote_window", cause, "use that queue pair")
    if missing := use.access & ~int(region.access):
        cause = f"{use.subject} needs {flag_names(missing)}, which {name} lacks"
        return Reason(f"{side}_access", cause, "add it to the access flags")
    return _range_fault(region, use, name, side)


def _through_mkey(regions: RecordArray, region: Any, subject: str, access: int) -> Reason | None:
    """Return an mkey's latest refusal, or the rule that the refused entry of its layout breaks."""
    mkey = mkey_of(region)
    index = int(mkey.refused_entry)
    key, nbytes = int(mkey.entry_lkey[index]), int(mkey.entry_bytes[index])
    is_nested = key in regions.key[regions.kind == MR_MKEY]
    if mkey.refusal != Refusal.ENTRY or is_nested:
        return mkey_fault(region, subject)
    span_bytes = nbytes + (int(mkey.repeats) - 1) * (nbytes + int(mkey.skips[index]))
    entry = f"{subject} passes mkey {int(region.key):#x}, whose entry {index} of {span_bytes} bytes"
    needed = AccessFlags.LOCAL_WRITE if access & _WRITERS else 0
    address = int(mkey.entry_addr[index])
    return key_fault(regions, MemoryUse(entry, key, address, span_bytes, needed, int(mkey.pd)))


def fault_of_mkey(engine: RoceEngine, key: int, subject: str) -> Reason | None:
    """Return the latest refusal of a key if that is an mkey, for a use that writes no memory."""
    region = engine.regions.find(key)
    if region is None or region.kind != MR_MKEY:
        return None
    return _through_mkey(engine.regions.table, region, subject, 0)


def element_fault(
    regions: RecordArray, request: Any, subject: str, access: int, pd: int
) -> Reason | None:
    """Return the fault of the first unusable element of a ``WQE`` or ``RQE``, or None."""
    for number in range(request.num_sge):
        length = int(request.sge_length[number])
        part = f"element {number} of {subject}" if request.num_sge > 1 else subject
        key = int(request.sge_lkey[number])
        use = MemoryUse(part, key, int(request.sge_addr[number]), length, access, pd)
        if length and (fault := key_fault(regions, use)):
            return fault
    return None


def _unknown_key(regions: RecordArray, use: MemoryUse, side: str) -> Reason:
    word = "lkey" if use.qpn is None else "rkey"
    cause = f"{use.subject} at {use.address & _ADDRESS_MASK:#x} has the unknown {word} {use.key:#x}"
    usable = regions[(regions.key != 0) & (regions.pd == use.pd)]
    offsets = np.uint64(use.address & _ADDRESS_MASK) - usable.addr.astype(np.uint64)
    covering = usable.key[offsets < usable.length.astype(np.uint64)]
    if len(covering):
        remedy = f"the region at that address has {int(covering[0]):#x}"
    else:
        remedy = "register that memory, and keep its region or mkey until the completion"
    return Reason(f"{side}_key", cause, remedy)


def _range_fault(region: Any, use: MemoryUse, name: str, side: str) -> Reason | None:
    start = int(region.addr) & _ADDRESS_MASK
    length = int(region.length)
    offset = (use.address & _ADDRESS_MASK) - start
    if offset < 0:
        where = f"begins {-offset} bytes before"
    elif offset + use.length > length:
        where = f"ends {offset + use.length - length} bytes behind"
    elif offset < region.unmapped_to and offset + use.length > region.unmapped_from:
        first = start + max(offset, int(region.unmapped_from))
        cause = (
            f"{use.subject} uses {name}, whose memory at {first:#x} was unmapped after the "
            "registration, so a card would use the old pages"
        )
        return Reason("stale_region", cause, "deregister before munmap or free, and register anew")
    else:
        return None
    cause = f"{use.subject} {where} {name}, which has {length} bytes at {start:#x}"
    return Reason(f"{side}_range", cause, "correct its address or length")
