"""A plain model of an mkey's engines, written from rdma-core's manual pages.

It works on whole messages, and shares no code with the emulator. Its sources are
mlx5dv_wr_set_mkey_crypto(3), mlx5dv_wr_set_mkey_sig_block(3), mlx5dv_mkey_check(3) and
mlx5dv_wr_mkey_configure(3).
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

from cryptography.hazmat.primitives import ciphers

CRCS = {
    # bits, polynomial, whether it is reflected, whether the result is inverted
    "CRC32": (32, 0x04C11DB7, False, True),
    "CRC32C": (32, 0x1EDC6F41, True, True),
    "CRC64": (64, 0xAD93D23594C93659, True, True),
    "T10DIF_CRC": (16, 0x8BB7, False, False),
}
KINDS = (*CRCS, "T10DIF_CSUM")
REF_REMAP, APP_ESCAPE, APP_REF_ESCAPE = 1, 2, 4


@cache
def _table(kind: str) -> list[int]:
    bits, polynomial, is_reflected, _ = CRCS[kind]
    mirrored = int(f"{polynomial:0{bits}b}"[::-1], 2)
    table = []
    for byte in range(256):
        value = byte if is_reflected else byte << bits - 8
        for _ in range(8):
            if is_reflected:
                value = value >> 1 ^ (mirrored if value & 1 else 0)
            else:
                value = value << 1 ^ (1 << bits | polynomial if value >> bits - 1 else 0)
        table.append(value)
    return table


def crc(kind: str, data: bytes, *, has_seed: bool) -> int:
    """Return a CRC whose register begins with all ones, or with 0."""
    bits, _, is_reflected, is_inverted = CRCS[kind]
    table, ones = _table(kind), (1 << bits) - 1
    value = ones if has_seed else 0
    if is_reflected:
        for byte in data:
            value = table[value & 0xFF ^ byte] ^ value >> 8
    else:
        for byte in data:
            value = table[value >> bits - 8 ^ byte] ^ value << 8 & ones
    return value ^ ones if is_inverted else value


def ip_checksum(data: bytes, *, has_seed: bool) -> int:
    """Return the checksum of RFC 1071."""
    total = 0xFFFF * has_seed + 256 * sum(data[::2]) + sum(data[1::2])
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return total ^ 0xFFFF


class Mismatch(NamedTuple):
    """A wrong part of a field. ``offset`` counts the bytes of the domain that has the field."""

    part: str
    actual: int
    expected: int
    offset: int


@dataclass(frozen=True)
class Fields:
    """The signature of one domain."""

    kind: str
    block_bytes: int = 512
    has_seed: bool = False
    app_tag: int = 0
    ref_tag: int = 0
    flags: int = 0

    @property
    def is_dif(self) -> bool:
        """Whether the fields are T10-DIF."""
        return self.kind.startswith("T10DIF")

    @property
    def stride(self) -> int:
        """The bytes of a block with its field."""
        return self.block_bytes + (4 if self.kind.startswith("CRC32") else 8)

    def field(self, block: bytes, number: int) -> bytes:
        """Return the field of the block with this number."""
        if self.kind == "T10DIF_CSUM":
            guard = ip_checksum(block, has_seed=self.has_seed)
        else:
            guard = crc(self.kind, block, has_seed=self.has_seed)
        if self.is_dif:
            ref_tag = (self.ref_tag + number * bool(self.flags & REF_REMAP)) % 2**32
            return guard.to_bytes(2) + self.app_tag.to_bytes(2) + ref_tag.to_bytes(4)
        order = "big" if self.kind == "CRC32" else "little"
        return guard.to_bytes(self.stride - self.block_bytes, order)

    def mismatch(self, block: bytes, found: bytes, number: int, mask: int) -> Mismatch | None:
        """Return the first wrong part of a block's field, among the bytes of ``mask``."""
        right = self.field(block, number)
        parts = {"GUARD": range(len(right))}
        if self.is_dif:
            parts = {"GUARD": range(2), "APP_TAG": range(2, 4), "REF_TAG": range(4, 8)}
            # The manual leaves both flags at once open; libmlx5 takes the stricter.
            tags = found[2:] if self.flags & APP_REF_ESCAPE else found[2:4]
            if self.flags & (APP_ESCAPE | APP_REF_ESCAPE) and set(tags) == {0xFF}:
                del parts["GUARD"]
        for part, places in parts.items():
            if any(mask & 0x80 >> at and right[at] != found[at] for at in places):
                actual, expected = (
                    int.from_bytes(bytes(f[at] for at in places)) for f in (right, found)
                )
                return Mismatch(part, actual, expected, number * self.stride)
        return None


def _automatic_copy_mask(source: Fields, target: Fields) -> int:
    if source.block_bytes != target.block_bytes:
        return 0
    if not (source.is_dif and target.is_dif):
        return 0xFF * (source.kind == target.kind)  # also with different seeds
    has_same_guard = (source.kind, source.has_seed) == (target.kind, target.has_seed)
    return (
        0xC0 * has_same_guard
        | 0x30 * (source.app_tag == target.app_tag)
        | 0x0F * (source.ref_tag == target.ref_tag)
    )


@dataclass(frozen=True)
class Cipher:
    """The settings of AES-XTS. ``key`` is the data key and then the tweak key."""

    key: bytes
    unit_bytes: int = 512
    tweak: int = 0
    encrypts_on_tx: bool = True
    signs_first: bool = False

    def takes(self, nbytes: int) -> bool:
        """Return whether the manual allows a job of this size."""
        rest = nbytes % self.unit_bytes
        return rest == 0 or (nbytes % 16 == 0 and rest <= self.unit_bytes - 16)

    def apply(self, data: bytes, first_unit: int, *, encrypts: bool) -> bytes:
        """Encrypt or decrypt each unit with its own tweak."""
        result = b""
        for unit, at in enumerate(range(0, len(data), self.unit_bytes), first_unit):
            tweak = ((self.tweak + unit) % 2**128).to_bytes(16, "little")
            xts = ciphers.Cipher(ciphers.algorithms.AES(self.key), ciphers.modes.XTS(tweak))
            way = xts.encryptor() if encrypts else xts.decryptor()
            result += way.update(data[at : at + self.unit_bytes])
        return result


class Passed(NamedTuple):
    """Bytes that have passed an mkey, their place in their new domain, and the first error."""

    data: bytes
    position: int
    mismatch: Mismatch | None


@dataclass(frozen=True)
class MkeyModel:
    """The engines of one mkey. A message begins on a boundary of all units and blocks."""

    cipher: Cipher | None = None
    memory: Fields | None = None
    wire: Fields | None = None
    check_mask: int = 0xFF
    copy_mask: int | None = None

    def transmit(self, data: bytes, position: int = 0) -> Passed:
        """Pass the bytes at a position of the memory to the wire."""
        return self._pass(Passed(data, position, None), is_outward=True)

    def receive(self, data: bytes, position: int = 0) -> Passed:
        """Pass the bytes at a position of the wire to the memory."""
        return self._pass(Passed(data, position, None), is_outward=False)

    def _pass(self, passed: Passed, *, is_outward: bool) -> Passed:
        domains = (self.memory, self.wire) if is_outward else (self.wire, self.memory)
        cipher = self.cipher
        if cipher is None:
            return self._resign(passed, *domains)
        signs_first = cipher.signs_first == is_outward
        if signs_first:
            passed = self._resign(passed, *domains)
        first_unit, rest = divmod(passed.position, cipher.unit_bytes)
        assert not rest
        encrypts = cipher.encrypts_on_tx == is_outward
        passed = passed._replace(data=cipher.apply(passed.data, first_unit, encrypts=encrypts))
        return passed if signs_first else self._resign(passed, *domains)

    def _resign(self, passed: Passed, source: Fields | None, target: Fields | None) -> Passed:
        """Check and strip the fields of ``source``, then add those of ``target``.

        A last block that is not whole has no field.
        """
        data, position, mismatch = passed
        found: list[bytes] = []
        if source:
            first, rest = divmod(position, source.stride)
            assert not rest
            blocks = [data[at : at + source.stride] for at in range(0, len(data), source.stride)]
            for number, signed in enumerate(blocks, first):
                block, field = signed[: source.block_bytes], signed[source.block_bytes :]
                if len(signed) == source.stride:
                    found.append(field)
                    mismatch = mismatch or source.mismatch(block, field, number, self.check_mask)
            data = b"".join(signed[: source.block_bytes] for signed in blocks)
            position = first * source.block_bytes
        if target:
            copied = _automatic_copy_mask(source, target) if source else 0
            copied = copied if self.copy_mask is None else self.copy_mask
            first, rest = divmod(position, target.block_bytes)
            assert not rest
            size = target.block_bytes
            blocks = [data[at : at + size] for at in range(0, len(data), size)]
            for index in range(len(data) // size):
                blocks[index] += bytes(
                    found[index][at] if copied & 0x80 >> at else byte
                    for at, byte in enumerate(target.field(blocks[index], first + index))
                )
            data, position = b"".join(blocks), first * target.stride
        return Passed(data, position, mismatch)
