"""``Configuration``: the work request that configures an mkey, with the checks of libmlx5."""

from __future__ import annotations

import errno
import struct
from collections.abc import Sequence
from typing import Any

import numpy as np

from emulator.devices.port import Port
from emulator.engines import state
from emulator.engines.state import BLOCK_SIZES, MEMORY, WIRE, DifFlags, MkeyFlags, Setter, Signature
from emulator.pyverbs.providers.mlx5 import mlx5_enums as dv
from emulator.pyverbs.providers.mlx5._refusals import choice, require_flags
from emulator.pyverbs.providers.mlx5.mlx5dv_crypto import Mlx5CryptoAttr
from emulator.pyverbs.providers.mlx5.mlx5dv_mkey import (
    Mlx5Mkey,
    Mlx5MkeyConfAttr,
    Mlx5MrInterleaved,
    Mlx5SigBlockAttr,
    Mlx5SigBlockDomain,
)
from emulator.pyverbs.qp import Draft
from emulator.pyverbs.wr import SGE, Element, copy_elements
from emulator.roce.attributes import QpCaps
from emulator.roce.state import MAX_INLINE_BYTES
from kvlane.transport.verbs.enums import AccessFlags, SendFlags, WrOpcode

_ACCESS = (
    AccessFlags.LOCAL_WRITE
    | AccessFlags.REMOTE_WRITE
    | AccessFlags.REMOTE_READ
    | AccessFlags.REMOTE_ATOMIC
)
_RESET_SIG_ATTR = 1
_ENTRY_BYTES, _INLINE_HEADER_BYTES = 16, 4
_SEGMENT_BYTES = 64
"""A card's request grows in such steps. The signatures and the cipher take one each."""
_MAX_STRIDE_BYTES = 0xFFFF
_MAX_32 = 0xFFFF_FFFF
_CRCS = ((Signature.CRC32, 32), (Signature.CRC32C, 32), (Signature.CRC64, 64))
_GUARDS = ((Signature.T10DIF_CRC, 16), (Signature.T10DIF_CSUM, 16))
"""These two have each kind of field, and the bits of its seed."""


def _invalid(text: str) -> OSError:
    return OSError(errno.EINVAL, text)


def _in_segments(nbytes: int) -> int:
    return nbytes + -nbytes % _SEGMENT_BYTES


def _room_bytes(caps: QpCaps) -> int:
    """Return the room for settings in a card's request, which elements and inline data share."""
    inline_bytes = caps.max_inline_data and caps.max_inline_data + _INLINE_HEADER_BYTES
    return _in_segments(max(inline_bytes, caps.max_send_sge * _ENTRY_BYTES))


class Configuration(Draft):
    """A configuration that awaits ``setters_left`` more setters. Each refusal is an ``OSError``."""

    def __init__(
        self, wr_id: int, send_flags: int, mkey: Mlx5Mkey, setters: int, attr: Mlx5MkeyConfAttr
    ) -> None:
        if not send_flags & SendFlags.INLINE:
            raise OSError(errno.EOPNOTSUPP, "a configuration is inline; add IBV_SEND_INLINE")
        require_flags("conf_flags", attr.conf_flags, _RESET_SIG_ATTR, errno.EOPNOTSUPP)
        require_flags("comp_mask", attr.comp_mask, 0, errno.EOPNOTSUPP)
        mkey.require_flag(MkeyFlags(0))
        super().__init__(wr_id, WrOpcode.CONFIGURE_MKEY, send_flags & ~int(SendFlags.INLINE))
        self.setters_left = setters
        self._mkey = mkey
        self._layout: list[Element] = []
        self._needed_bytes = 0
        self._bytes = np.zeros(MAX_INLINE_BYTES, np.uint8)
        settings = self._bytes[: state.MKEY_SETTINGS.itemsize].view(state.MKEY_SETTINGS)
        self._settings: Any = settings.view(np.recarray)[0]
        self._settings.setters = Setter.RESET_SIGNATURE if attr.conf_flags else 0

    def _count(self, setter: Setter, needed_bytes: int) -> None:
        if self._settings.setters & setter:
            raise _invalid(f"the {str(setter.name).lower()} is set twice; call each setter once")
        self._settings.setters |= setter
        self._needed_bytes += needed_bytes
        self.setters_left -= 1

    def set_access(self, access: int) -> None:
        """Set the access flags."""
        require_flags("access_flags", access, _ACCESS)
        self._count(Setter.ACCESS, 0)
        self._settings.access = access

    def set_list(self, sges: Sequence[SGE]) -> None:
        """Join ranges."""
        self._set_layout(copy_elements(sges, len(sges)), repeats=1, spare_entries=0)

    def set_interleaved(self, repeats: int, entries: Sequence[Mlx5MrInterleaved]) -> None:
        """Take bytes from each entry in turn, ``repeats`` times."""
        if not 1 <= repeats <= _MAX_32:
            raise _invalid(f"repeat_count is {repeats}; use 1 to {_MAX_32}")
        if any(each.bytes_count + each.bytes_skip > _MAX_STRIDE_BYTES for each in entries):
            raise _invalid(
                "a card would cut an entry's stride to 16 bits; keep bytes_count + bytes_skip "
                f"within {_MAX_STRIDE_BYTES}"
            )
        layout = [Element(each.addr, each.bytes_count, each.lkey) for each in entries]
        self._set_layout(layout, repeats, spare_entries=1)
        self._settings.skips[: len(entries)] = [each.bytes_skip for each in entries]

    def _set_layout(self, layout: list[Element], repeats: int, spare_entries: int) -> None:
        entries = len(layout) + spare_entries
        if entries > (most := min(self._mkey.max_entries, state.MAX_ENTRIES)):
            raise OSError(
                errno.ENOMEM,
                f"the layout takes {entries} entries, and the mkey has {most}; use fewer, or raise "
                f"max_entries up to {state.MAX_ENTRIES}",
            )
        self._count(Setter.LAYOUT, _in_segments(entries * _ENTRY_BYTES))
        self._layout, self._settings.repeats = layout, repeats

    def set_signature(self, attr: Mlx5SigBlockAttr) -> None:
        """Set the fields of both domains."""
        self._mkey.require_flag(MkeyFlags.BLOCK_SIGNATURE)
        self._count(Setter.SIGNATURE, _SEGMENT_BYTES)
        if attr.mem is None and attr.wire is None:
            raise _invalid("the signature has no domain; pass mem or wire")
        require_flags("flags", attr.flags, dv.MLX5DV_SIG_BLOCK_ATTR_FLAG_COPY_MASK)
        require_flags("comp_mask", attr.comp_mask, 0)
        for side, domain in (MEMORY, attr.mem), (WIRE, attr.wire):
            if domain is not None:
                self._set_domain(side, domain)
        settings, has_copy_mask = self._settings, attr.flags and attr.wire is not None
        settings.check_mask = attr.check_mask
        settings.copy_mask = attr.copy_mask if has_copy_mask else state.AUTOMATIC_COPY
        kinds = {min(each, Signature.T10DIF_CRC) for each in settings.signature}
        if has_copy_mask and (len(kinds) > 1 or len(set(settings.block_bytes)) > 1):
            raise _invalid(
                "a copy mask needs the same kind of field and size of block in both domains; "
                "make them alike, or omit MLX5DV_SIG_BLOCK_ATTR_FLAG_COPY_MASK"
            )

    def _set_domain(self, side: int, domain: Mlx5SigBlockDomain) -> None:
        settings = self._settings
        require_flags("comp_mask", domain.comp_mask, 0)
        settings.block_bytes[side] = choice("block_size", domain.block_size, BLOCK_SIZES)
        name = choice("sig_type", domain.sig_type, ("dif", "crc"))
        if name == "crc" and (crc := domain.crc) is not None:
            (kind, bits), seed = choice("crc_type", crc.crc_type, _CRCS), crc.seed
        elif name == "dif" and (dif := domain.dif) is not None:
            (kind, bits), seed = choice("bg_type", dif.bg_type, _GUARDS), dif.bg
            require_flags("flags", dif.flags, sum(DifFlags))
            settings.app_tag[side], settings.ref_tag[side] = dif.app_tag, dif.ref_tag
            settings.dif_flags[side] = dif.flags
        else:
            raise _invalid(f"the domain lacks the attributes of its sig_type; pass {name}")
        if seed not in (0, ones := (1 << bits) - 1):
            raise _invalid(f"the seed is {seed:#x}; use 0 or {ones:#x}")
        settings.signature[side], settings.has_seed[side] = kind, seed != 0

    def set_crypto(self, attr: Mlx5CryptoAttr) -> None:
        """Set the cipher."""
        self._mkey.require_flag(MkeyFlags.CRYPTO)
        self._count(Setter.CRYPTO, _SEGMENT_BYTES)
        require_flags("comp_mask", attr.comp_mask, 0)
        choice("crypto_standard", attr.crypto_standard, ("AES-XTS",))
        if attr.dek is None:
            raise _invalid("the cipher has no key; pass dek")
        settings = self._settings
        settings.dek, settings.encrypts_on_tx = (
            attr.dek.number_on(self._mkey.port),
            attr.encrypt_on_tx,
        )
        settings.signs_first = choice("signature_crypto_order", attr.signature_crypto_order, (0, 1))
        settings.unit_bytes = choice("data_unit_size", attr.data_unit_size, BLOCK_SIZES)
        settings.tweak_low, settings.tweak_high = struct.unpack(
            "<2q", bytes.fromhex(attr.initial_tweak)
        )
        (settings.key_tag,) = struct.unpack("=q", bytes.fromhex(attr.keytag))

    def require_whole(self, port: Port, caps: QpCaps) -> None:
        """Check the settings together, for a queue pair."""
        settings = self._settings
        if self._mkey.port is not port:
            raise _invalid("the mkey is of another device; create one in the queue pair's PD")
        if self.setters_left:
            raise _invalid(f"{self.setters_left} more setters are due; call num_setters of them")
        if self.elements:
            raise _invalid("a configuration takes no data; use wr_set_mkey_layout_list")
        is_between = settings.encrypts_on_tx != settings.signs_first
        if is_between and settings.signature.all():
            raise _invalid(
                "the cipher would lie between fields in both domains; use the other "
                "signature_crypto_order, or one domain"
            )
        length = int(settings.repeats) * sum(each.length for each in self._layout)
        if settings.setters & (Setter.SIGNATURE | Setter.CRYPTO) and length > _MAX_32:
            raise _invalid(f"the layout has {length} bytes; give engines at most {_MAX_32}")
        if self._needed_bytes > (room_bytes := _room_bytes(caps)):
            raise OSError(
                errno.ENOMEM,
                f"the configuration takes {self._needed_bytes} inline bytes, and a request has "
                f"{room_bytes}; raise max_inline_data up to {MAX_INLINE_BYTES}, or omit entries",
            )

    def record(self, port: Port) -> Any:
        """Return the WQE, which points into this object until it is posted."""
        self.set_elements(self._layout)
        record = super().record(port)
        record.mw_key, record.settings = self._mkey.lkey, self._bytes.ctypes.data
        return record
