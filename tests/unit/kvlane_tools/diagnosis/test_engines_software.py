"""The software side of the engines' test gives the published values."""

from __future__ import annotations

import pytest

from kvlane_tools.diagnosis.engines.software import KINDS, Cipher, Signature

KIND = {kind.name: kind for kind in KINDS}
BLOCK = b"\xa5" * 512


@pytest.mark.parametrize(
    ("name", "has_seed", "block", "guard"),
    [
        # Those that tests/mkey/sig.cc of SergeyGorenko/ibverbs-tests expects of cards.
        ("CRC32", False, BLOCK, "699aca21"),
        ("CRC32C", False, BLOCK, "4207e6b4"),
        ("CRC64", False, BLOCK, "8c8adb450cce85aa"),
        ("T10-DIF", False, BLOCK, "9ec6"),
        ("T10-DIF", True, BLOCK, "ec7d"),
        # The check values of CRC-32/BZIP2, CRC-32C and CRC-64/NVME, and RFC 1071's example.
        ("CRC32", True, b"123456789", "fc891918"),
        ("CRC32C", True, b"123456789", "839206e3"),
        ("CRC64", True, b"123456789", "8898790a86148bae"),
        ("T10-DIF/IP", False, bytes.fromhex("0001f203f4f5f6f7"), "220d"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_guard_has_its_known_value(name, has_seed, block, guard):
    assert Signature(KIND[name], has_seed).guard(block).hex() == guard


def test_the_cipher_gives_vector_2_of_ieee_1619():
    cipher = Cipher(tweak=0x3333333333, key=b"\x11" * 16 + b"\x22" * 16)
    assert cipher.encrypted(b"\x44" * 32).hex().startswith("c454185e6a16936e39334038")
