"""Data encryption keys (DEKs) for AES-XTS, and the login that wrapped ones need."""

from __future__ import annotations

import ctypes
import errno
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap

from emulator.engines.state import DEK, MAX_DEKS
from kvlane.errors import CapacityError
from kvlane.kernels.native.symbols import LIBCRYPTO, library_of
from kvlane.transport.verbs.records import new_records

PLAINTEXT, WRAPPED = "plaintext", "wrapped"
IMPORT_KEY, CREDENTIAL = bytes(16), bytes(40)
"""The secrets that a card's officer would have chosen. Both have the ID 0."""
_TAG_BYTES = _WRAP_BYTES = 8
_ONLY = {
    PLAINTEXT: "plaintext keys; set MLX5DV_DEK_INIT_ATTR_CRYPTO_LOGIN with a null login, "
    "or use --key-import wrapped",
    WRAPPED: "wrapped keys; log in and wrap the key, or use --key-import plaintext",
}


def _invalid(text: str) -> OSError:
    return OSError(errno.EINVAL, text)


def _unwrapped(subject: str, wrapped: bytes) -> bytes:
    try:
        return aes_key_unwrap(IMPORT_KEY, wrapped)
    except InvalidUnwrap:
        remedy = "wrap it by RFC 3394 with the import key, 16 zero bytes, and give its right size"
        raise _invalid(f"the {subject} does not unwrap; {remedy}") from None


def key_bytes(bits: int, *, has_tag: bool, is_wrapped: bool) -> int:
    """Return the length of a key as a program gives it."""
    return 2 * bits // 8 + has_tag * _TAG_BYTES + is_wrapped * _WRAP_BYTES


class Login:
    """The login of one context. Each refusal is an ``OSError``."""

    def __init__(self, key_import: str) -> None:
        self._key_import = key_import
        self.is_valid = False

    def begin(self, credential_id: int, import_key_id: int, credential: bytes) -> None:
        """Log in with a wrapped credential of 48 bytes."""
        if self.is_valid:
            raise OSError(errno.EEXIST, "the context is logged in already; log out first")
        if self._key_import != WRAPPED:
            raise _invalid("the device takes plaintext keys; to log in, use --key-import wrapped")
        if credential_id or import_key_id:
            raise _invalid("the credential or the import key is unknown; use the ID 0 for both")
        if _unwrapped("credential", credential) != CREDENTIAL:
            raise _invalid("the credential is wrong; wrap 40 zero bytes")
        self.is_valid = True

    def end(self) -> None:
        """Log out. Keys stay."""
        if not self.is_valid:
            raise OSError(errno.ENOENT, "the context is not logged in; log in first")
        self.is_valid = False


class DekTable:
    """The keys of one NIC, whose lock each call needs. Each refusal is an ``OSError``."""

    def __init__(self, key_import: str) -> None:
        self.key_import = key_import
        self.table = new_records(DEK, MAX_DEKS)
        self._serial = 0
        self._library = library_of(LIBCRYPTO)

    def create(self, pd: int, key: bytes, *, has_tag: bool, login: Login | None) -> int:
        """Load the data key, the tweak key and perhaps a tag; return the key's number.

        With a ``login`` they are wrapped.
        """
        if (login is not None) != (self.key_import == WRAPPED):
            raise _invalid(f"the device takes only {_ONLY[self.key_import]}")
        if login is not None:
            if not login.is_valid:
                raise _invalid("a wrapped key needs a login; call mlx5dv_crypto_login_create")
            key = _unwrapped("key", key)
        secret, tag = (key[:-_TAG_BYTES], key[-_TAG_BYTES:]) if has_tag else (key, bytes(8))
        if len(secret) not in (32, 64):
            raise _invalid(f"the key has {len(secret)} bytes; pass 32 or 64, without the tag")
        if secret[: len(secret) // 2] == secret[len(secret) // 2 :]:
            raise _invalid("the data key equals the tweak key, which IEEE 1619 forbids; change one")
        if not len(free := np.flatnonzero(self.table.number == 0)):
            raise CapacityError(f"all {MAX_DEKS} keys are in use; destroy one")
        self._serial += 1
        number = self._serial * MAX_DEKS + int(free[0])
        contexts = (self._context(secret, way) for way in ("Encrypt", "Decrypt"))
        self.table[free[0]] = number, pd, has_tag, np.frombuffer(tag, np.int64)[0], *contexts
        return number

    def destroy(self, number: int) -> None:
        """Forget a key. An mkey that still has it fails its next request."""
        dek = self.table[number % MAX_DEKS]
        assert dek.number == number
        dek.number = 0
        for context in dek.encryptor, dek.decryptor:
            self._library.EVP_CIPHER_CTX_free(ctypes.c_void_p(int(context)))

    def _context(self, secret: bytes, way: str) -> int:
        def pointer_from(name: str) -> Any:
            function = self._library[name]
            function.restype = ctypes.c_void_p
            return ctypes.c_void_p(function())

        context = pointer_from("EVP_CIPHER_CTX_new")
        cipher = pointer_from(f"EVP_aes_{4 * len(secret)}_xts")
        if self._library[f"EVP_{way}Init"](context, cipher, secret, None) != 1:
            raise OSError(errno.EIO, "OpenSSL cannot set up AES-XTS; check its configuration")
        return int(context.value)
