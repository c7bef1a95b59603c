"""The settings of a memory key, and the bytes that they should give, computed by software.

Nothing here comes from the emulator, whose engines the test judges as it judges a card's.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Literal

from cryptography.hazmat.primitives import ciphers

from kvlane_tools.diagnosis.engines import abi

BLOCK_BYTES = 512
"""Each signature covers so many bytes."""
APP_TAG, FIRST_REF_TAG = 0x5678, 0x10DEBCFF
_TWEAK = 0x0F1E2D3C4B5A6978_0123456789ABCDFF
"""Its bytes all differ, and the second unit's carries into the second byte."""
_TWEAK_BYTES = 16
_KEY = hashlib.sha512(b"kvlane doctor").digest()


def sample(nbytes: int) -> bytes:
    """Return bytes without a pattern, the same in each run."""
    return hashlib.shake_128(b"kvlane doctor").digest(nbytes)


def _pieces(data: bytes, nbytes: int) -> list[bytes]:
    return [data[at : at + nbytes] for at in range(0, len(data), nbytes)]


@lru_cache(maxsize=128)
def _crc(polynomial: int, bits: int, block: bytes, seed: int) -> int:
    """Return the register of a CRC that takes the highest bit first."""
    for byte in block:
        seed ^= byte << bits - 8
        for _ in range(8):
            seed = seed << 1 ^ (1 << bits | polynomial if seed >> bits - 1 else 0)
    return seed


@lru_cache(maxsize=128)
def _reflected_crc(polynomial: int, block: bytes, seed: int) -> int:
    """Return the register of a CRC that takes the lowest bit first."""
    for byte in block:
        seed ^= byte
        for _ in range(8):
            seed = seed >> 1 ^ (polynomial if seed & 1 else 0)
    return seed


def _ip_checksum(block: bytes, seed: int) -> int:
    """Return the checksum of RFC 1071."""
    total = seed + sum(map(int.from_bytes, _pieces(block, 2)))
    return 0xFFFF - (total and (total - 1) % 0xFFFF + 1)


@dataclass(frozen=True, slots=True)
class Kind:
    """A type of signature. Its guard is the CRC or checksum, with which its field begins."""

    name: str
    code: int
    """Its ``mlx5dv_sig_crc_type``, or ``mlx5dv_sig_t10dif_bg_type``."""
    guard_bytes: int
    order: Literal["big", "little"]
    run: Callable[[bytes, int], int]

    @property
    def is_dif(self) -> bool:
        """Whether two tags follow the guard."""
        return self.guard_bytes == 2

    @property
    def field_bytes(self) -> int:
        """The length of a field."""
        return 8 if self.is_dif else self.guard_bytes

    @property
    def ones(self) -> int:
        """The guard that has all bits set."""
        return (1 << 8 * self.guard_bytes) - 1


KINDS = (
    Kind("CRC32", abi.MLX5DV_SIG_CRC_TYPE_CRC32, 4, "big", partial(_crc, 0x04C11DB7, 32)),
    Kind(
        "CRC32C", abi.MLX5DV_SIG_CRC_TYPE_CRC32C, 4, "little", partial(_reflected_crc, 0x82F63B78)
    ),
    Kind(
        "CRC64",
        abi.MLX5DV_SIG_CRC_TYPE_CRC64_XP10,
        8,
        "little",
        partial(_reflected_crc, 0x9A6C9329AC4BC9B5),
    ),
    Kind("T10-DIF", abi.MLX5DV_SIG_T10DIF_CRC, 2, "big", partial(_crc, 0x8BB7, 16)),
    Kind("T10-DIF/IP", abi.MLX5DV_SIG_T10DIF_CSUM, 2, "big", _ip_checksum),
)


@dataclass(frozen=True, slots=True)
class Signature:
    """A field after each block, in memory or on the wire."""

    kind: Kind
    has_seed: bool = False
    """Whether the seed is all ones, and not 0."""
    is_on_wire: bool = False

    @property
    def seed(self) -> int:
        """The first value of each guard."""
        return self.kind.ones if self.has_seed else 0

    def guard(self, block: bytes) -> bytes:
        """Return a block's guard as it is stored. Only the CRCs without tags are inverted."""
        kind = self.kind
        value = kind.run(block, self.seed) ^ (0 if kind.is_dif else kind.ones)
        return value.to_bytes(kind.guard_bytes, kind.order)

    def signed(self, data: bytes) -> bytes:
        """Return the blocks with their fields."""
        signed = b""
        for number, block in enumerate(_pieces(data, BLOCK_BYTES)):
            signed += block + self.guard(block)
            if self.kind.is_dif:
                signed += APP_TAG.to_bytes(2) + (FIRST_REF_TAG + number).to_bytes(4)
        return signed


@dataclass(frozen=True, slots=True)
class Cipher:
    """AES-256-XTS, with the ciphertext in memory."""

    unit_bytes: int = BLOCK_BYTES
    covers_fields: bool = False
    tweak: int = _TWEAK
    key: bytes = _KEY
    """The data key, and then the tweak key."""
    has_wrong_tag: bool = False
    """A mistake: the key has a tag, and the memory key names another."""
    is_left_out: bool = False
    """A mistake: the memory key is made for a cipher, but gets no settings for it."""

    def tweak_of(self, unit: int) -> bytes:
        """Return the tweak of the unit with this number."""
        return (self.tweak + unit).to_bytes(_TWEAK_BYTES, "little")

    def encrypted(self, data: bytes) -> bytes:
        """Return the ciphertext of whole units."""
        aes = ciphers.algorithms.AES(self.key)
        return b"".join(
            ciphers.Cipher(aes, ciphers.modes.XTS(self.tweak_of(number))).encryptor().update(unit)
            for number, unit in enumerate(_pieces(data, self.unit_bytes))
        )


@dataclass(frozen=True, slots=True)
class Settings:
    """The engines of one memory key. With a cipher, a signature must be in memory."""

    cipher: Cipher | None = None
    signature: Signature | None = None

    def in_memory(self, data: bytes) -> bytes:
        """Return the form that ``data`` has in memory."""
        cipher, signature = self.cipher, self.signature
        if cipher and not cipher.covers_fields:
            data = cipher.encrypted(data)
        if signature and not signature.is_on_wire:
            data = signature.signed(data)
        return cipher.encrypted(data) if cipher and cipher.covers_fields else data

    def on_wire(self, data: bytes) -> bytes:
        """Return the form that ``data`` has on the wire."""
        return self.signature.signed(data) if self.signature and self.signature.is_on_wire else data
