"""The file with keys and ciphertexts that the upstream tests of encryption read."""

from __future__ import annotations

import json
import struct
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.keywrap import aes_key_wrap

from emulator.engines.keys import CREDENTIAL, IMPORT_KEY

VARIABLE = "MLX5_CRYPTO_TEST_INFO"
_SHORT_KEY, _LONG_KEY = bytes(range(1, 33)), bytes(range(101, 165))
_UNIT = b"c" * 512


def _numbers(form: str, data: bytes) -> list[int]:
    return [number for (number,) in struct.iter_unpack(form, data)]


def _encrypted(tweak: int) -> bytes:
    cipher = Cipher(algorithms.AES(_SHORT_KEY), modes.XTS(tweak.to_bytes(16, "little")))
    return cipher.encryptor().update(_UNIT)


def write(folder: Path) -> Path:
    """Write the file and return its path. Without the ciphertexts, the tests compare no byte."""
    big_endian = {
        "credential": aes_key_wrap(IMPORT_KEY, CREDENTIAL),
        "wrapped_key": aes_key_wrap(IMPORT_KEY, _SHORT_KEY),
        "wrapped_256_bits_key": aes_key_wrap(IMPORT_KEY, _LONG_KEY),
        "encrypted_data_for_512_c": _encrypted(0),
        "encrypted_data_for_1024_c": _encrypted(0) + _encrypted(1),
    }
    details = {name: _numbers("!Q", data) for name, data in big_endian.items()}
    details["plaintext_key"] = _numbers("I", _SHORT_KEY)
    details["plaintext_256_bits_key"] = _numbers("I", _LONG_KEY)
    path = folder / "crypto_details.json"
    path.write_text(json.dumps([details]), encoding="utf-8")
    return path
