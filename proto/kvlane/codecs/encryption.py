"""AES-GCM by ``cryptography``. The output is the nonce, the ciphertext and the tag.

No cipher is cached, so this module keeps no key that its owner has destroyed.
"""

from __future__ import annotations

import os
import struct

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from kvlane.codecs.buffers import Bytes, room
from kvlane.codecs.steps import NONCE_BYTES, TAG_BYTES, Step
from kvlane.errors import AuthenticationError, CodecError

_ADDED_BYTES = NONCE_BYTES + TAG_BYTES
_NONCE = struct.Struct(f"{NONCE_BYTES}s")
_MOST_BYTES = (1 << 31) - 1
"""OpenSSL takes a length as a C int."""


def bound(step: Step, nbytes: int) -> int:
    """Return the output's length."""
    return max(nbytes - _ADDED_BYTES, 0) if step.undo else nbytes + _ADDED_BYTES


def apply(step: Step, source: Bytes, out: Bytes) -> int:
    """Encrypt with the step's nonce, or with a random one."""
    sealed = room(out, len(source) + _ADDED_BYTES).data
    sealed[:NONCE_BYTES] = nonce = step.nonce or os.urandom(NONCE_BYTES)
    _cipher(step, len(sealed)).encrypt_into(nonce, source.data, step.aad, sealed[NONCE_BYTES:])
    return len(sealed)


def encrypt_rows(step: Step, sources: Bytes, out: Bytes) -> None:
    """Do as ``apply`` with random nonces for each row of two arrays that do not overlap."""
    assert not step.nonce
    end = sources.shape[1] + _ADDED_BYTES
    drawn = os.urandom(len(sources) * NONCE_BYTES)
    out[:, :NONCE_BYTES] = np.ndarray((len(sources), NONCE_BYTES), np.uint8, drawn)
    encrypt, aad, sealed = _cipher(step, end).encrypt_into, step.aad, out[:, NONCE_BYTES:end]
    for row, (nonce,) in enumerate(_NONCE.iter_unpack(drawn)):
        encrypt(nonce, sources[row], aad, sealed[row])


def undo(step: Step, source: Bytes, out: Bytes) -> int:
    """Decrypt and check the tag."""
    if len(source) < _ADDED_BYTES:
        raise AuthenticationError(
            f"{len(source)} bytes cannot hold a nonce and a tag; pass the whole output of encrypt"
        )
    plain, sealed = room(out, len(source) - _ADDED_BYTES), source.data
    cipher = _cipher(step, len(sealed))
    try:
        cipher.decrypt_into(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], step.aad, plain.data)
    except InvalidTag:
        plain.fill(0)
        raise AuthenticationError(
            "the tag does not match; check the key and the aad, or discard the data"
        ) from None
    return len(plain)


def _cipher(step: Step, nbytes: int) -> AESGCM:
    if nbytes > _MOST_BYTES:
        raise CodecError(f"{step.algorithm} takes less than 2 GiB at once; split the data")
    return AESGCM(step.key)
