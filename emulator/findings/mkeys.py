"""Explains the latest refusal of an indirect memory key."""

from __future__ import annotations

import ctypes
from typing import Any

import numpy as np

from emulator.engines.state import MKEY, Refusal
from emulator.findings.reasons import Reason

_CONFIGURE = "mlx5dv_wr_mkey_configure"
_REASONS = {
    Refusal.DOMAIN: (
        "mkey_settings",
        "which belongs to another protection domain",
        "create it in that of the queue pair",
    ),
    Refusal.UNCONFIGURED: (
        "mkey_settings",
        "which has no layout",
        f"set one with {_CONFIGURE}, also after an invalidation",
    ),
    Refusal.ACCESS: (
        "mkey_settings",
        "whose access flags do not allow that",
        "add the flag with mlx5dv_wr_set_mkey_access_flags",
    ),
    Refusal.RANGE: (
        "mkey_range",
        "and leaves its {wire_length} bytes",
        "count addresses from 0, and lengths in bytes on the wire",
    ),
    Refusal.NO_CRYPTO: (
        "mkey_crypto",
        "which was created for crypto and has no settings for it",
        "call mlx5dv_wr_set_mkey_crypto",
    ),
    Refusal.LOST_DEK: (
        "mkey_crypto",
        "whose DEK is destroyed or belongs to another protection domain",
        "keep a DEK of its domain until the completion",
    ),
    Refusal.KEY_TAG: ("mkey_crypto", "whose keytag is not that of its DEK", "pass the DEK's tag"),
    Refusal.START: (
        "mkey_range",
        "and begins within one of its units or blocks of {steps} bytes",
        "begin at a multiple of their size on the wire",
    ),
    Refusal.LENGTH: (
        "mkey_range",
        "and ends where AES-XTS cannot, with units of {unit_bytes} bytes",
        "end after whole units, or at a multiple of 16 that is 16 bytes or more from their ends",
    ),
    Refusal.ORDER: (
        "mkey_settings",
        "whose cipher would lie between fields in both domains",
        "change signature_crypto_order, or sign one domain",
    ),
    Refusal.COPY_MASK: (
        "mkey_settings",
        "which has a copy mask although its domains differ",
        "give both one type and block size, or leave the mask out",
    ),
    Refusal.NOT_INVALIDATED: (
        "mkey_settings",
        "which a peer may not invalidate",
        "create it with MLX5DV_MKEY_INIT_ATTR_FLAGS_REMOTE_INVALIDATE",
    ),
    Refusal.ATOMIC: (
        "mkey_range",
        "where the word is encrypted, signed or in two entries",
        "use the region's own key",
    ),
    Refusal.SETTINGS: (
        "mkey_settings",
        "with a layout or a size that no card takes",
        "repeat a smaller layout at least once",
    ),
    Refusal.ENTRY: (
        "mkey_settings",
        "whose entry {refused_entry} names another mkey",
        "name regions",
    ),
}


def mkey_of(region: Any) -> Any:
    """Return a copy of the ``MKEY`` behind an ``MR``."""
    return np.frombuffer(ctypes.string_at(int(region.mkey), MKEY.itemsize), MKEY)[0]


def mkey_fault(region: Any, subject: str) -> Reason | None:
    """Return the reason for which the mkey of an ``MR`` has failed its latest use, or None.

    The rules of a layout's regions are left to the caller.
    """
    mkey = mkey_of(region)
    if mkey.refusal == Refusal.NONE:
        return None
    kind, cause, remedy = _REASONS[Refusal(int(mkey.refusal))]
    steps = " and ".join(map(str, mkey.wire_bytes[: mkey.stage_count]))
    cause = cause.format(steps=steps, **{name: mkey[name] for name in MKEY.names or ()})
    key = int(region.key)
    return Reason(kind, f"{subject} uses mkey {key:#x}, {cause}", remedy, key=key)
