"""Indirect memory keys (mkeys), and the attributes of their layouts and signatures."""

from __future__ import annotations

import errno
from dataclasses import dataclass, field
from typing import ClassVar

from emulator.engines.state import MkeyFlags
from emulator.pyverbs._structure import read_only, u8, u16, u32, u64
from emulator.pyverbs.base import PyverbsCM, PyverbsObject, explained
from emulator.pyverbs.pd import PD
from emulator.pyverbs.providers.mlx5._refusals import engines_of

_ENTRY_GROUP = 4
"""A card allocates the entries of an mkey in groups of so many."""


@dataclass(eq=False, repr=False)
class Mlx5SigCrc(PyverbsObject):
    """A CRC after each block. Its seed is 0 or all ones."""

    crc_type: int = u32(0)
    seed: int = u64(0)


@dataclass(eq=False, repr=False)
class Mlx5SigT10Dif(PyverbsObject):
    """A T10-DIF field after each block; ``bg`` is the seed of its guard."""

    bg_type: int = u32(0)
    bg: int = u16(0)
    app_tag: int = u16(0)
    ref_tag: int = u32(0)
    flags: int = u16(0)


@dataclass(eq=False, repr=False)
class Mlx5SigBlockDomain(PyverbsObject):
    """The signature of the blocks in memory, or of those on the wire."""

    sig_type: int = u32(0)
    dif: Mlx5SigT10Dif | None = None
    crc: Mlx5SigCrc | None = None
    block_size: int = u32(0)
    comp_mask: int = u64(0)


@dataclass(eq=False, repr=False)
class Mlx5SigBlockAttr(PyverbsObject):
    """The signatures of an mkey. Bit 7 of a mask is the first byte of a field."""

    mem: Mlx5SigBlockDomain | None = None
    wire: Mlx5SigBlockDomain | None = None
    flags: int = u32(0)
    check_mask: int = u8(0)
    copy_mask: int = u8(0)
    comp_mask: int = u64(0)


@dataclass(eq=False, repr=False)
class Mlx5SigErr(PyverbsObject):
    """A wrong field: the value that the NIC has computed, the field's own, and its block."""

    actual_value: int = u64(0)
    expected_value: int = u64(0)
    offset: int = u64(0)


@dataclass(eq=False, repr=False)
class Mlx5MkeyErr(PyverbsObject):
    """The result of ``mkey_check``."""

    sig_err: Mlx5SigErr = field(default_factory=Mlx5SigErr)
    err_type: int = u32(0)


@dataclass(eq=False, repr=False)
class Mlx5MkeyConfAttr(PyverbsObject):
    """The options of a configuration. Bit 0 of ``conf_flags`` clears the signatures."""

    conf_flags: int = u32(0)
    comp_mask: int = u64(0)


@dataclass(eq=False, repr=False)
class Mlx5MrInterleaved(PyverbsObject):
    """An entry of an interleaved layout: each round takes some bytes, and skips some."""

    addr: int = u64()
    bytes_count: int = u32()
    bytes_skip: int = u32()
    lkey: int = u32()


class Mlx5Mkey(PyverbsCM):
    """An indirect memory key, which ``Mlx5QP`` configures. lkey and rkey are equal."""

    _kind: ClassVar[str] = "mkey"
    pd: PD | None = None
    create_flags: int = u32()
    max_entries: int = u16()
    lkey: int = read_only("_key", "The key for work requests.")
    rkey: int = read_only("_key", "The key for peers.")

    def __init__(self, pd: PD, create_flags: int, max_entries: int) -> None:
        self.create_flags = create_flags
        self.max_entries = max_entries + -max_entries % _ENTRY_GROUP
        self.port = pd.ctx.port
        with explained("Failed to create mkey"), self.port.engine():
            self._engines = engines_of(self.port)
            if not create_flags:
                remedy = "pass MLX5DV_MKEY_INIT_ATTR_FLAGS_INDIRECT"
                raise OSError(errno.EOPNOTSUPP, f"create_flags is 0; {remedy}")
            self._key = self._engines.create_mkey(pd.number, self.create_flags)
        self.pd = pd
        pd.add_ref(self)

    def require_flag(self, flag: MkeyFlags) -> None:
        """Raise ``OSError`` unless the mkey is open, and was created with a flag."""
        if self.pd is None:
            raise OSError(errno.EINVAL, "the mkey is closed; create another")
        if flag & ~MkeyFlags(self.create_flags):
            name = f"MLX5DV_MKEY_INIT_ATTR_FLAGS_{flag.name}"
            raise OSError(errno.EINVAL, f"the mkey lacks a flag; create it with {name}")

    def mkey_check(self) -> Mlx5MkeyErr:
        """Return the first wrong field since the last call."""
        with explained("Failed to check the mkey"), self.port.engine():
            self.require_flag(MkeyFlags.BLOCK_SIGNATURE)
            error = self._engines.check_mkey(self._key)
        return Mlx5MkeyErr(Mlx5SigErr(error.actual, error.expected, error.offset), error.part)

    def close(self) -> None:
        """Destroy the mkey."""
        pd, self.pd = self.pd, None
        if pd is not None:
            with explained("Failed to destroy a mkey"), self.port.settled_engine():
                self._engines.destroy_mkey(self._key)
