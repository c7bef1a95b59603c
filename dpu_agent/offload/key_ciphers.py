"""Encrypts and decrypts a tenant's frames, and never uses a nonce twice with one key.

A data key encrypts nothing itself. An agent draws a 192-bit salt, derives a working key from both,
and counts that key's nonces under a lock. It never encrypts with a salt that it has read, so no
restart, crash or copy of the key directory can set a counter back.
"""

from __future__ import annotations

import os
import secrets
import threading
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dpu_agent.offload.frames import (
    BODY_AT,
    HEADER,
    KEY_ID_BYTES,
    NONCE_AT,
    SALT_BYTES,
    Bytes,
    damaged,
)
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.key_service import derive_key
from dpu_agent.offload.keyring import Keyring
from dpu_agent.offload.missing_keys import ForeignKeyError, OtherTenantsKeyError
from dpu_agent.offload.needed_keys import NeededKeys
from dpu_agent.offload.tenant_key_files import stamp_of
from dpu_agent.offload.tenant_keys import TenantKeys
from kvlane.codecs.steps import KEY_BYTES, NONCE_BYTES, TAG_BYTES
from kvlane.errors import AuthenticationError, StorageError

WORKING_KEY_LIMIT_BYTES = 1 << 36
"""A working key is replaced after so many bytes, which keeps it within GCM's safety margin."""
_CACHED_WORKING_KEYS = 1024


@dataclass(slots=True)
class _WorkingKey:
    origin: bytes
    """The data key's id and the salt."""
    gcm: AESGCM
    secret: bytes = field(repr=False)
    nonces: int = 0
    nbytes: int = 0


class TenantCipher:
    """One tenant's keys in an agent. Each block or cipher task checks them by a stat."""

    suits_threads = True
    """Whether the keyring has the keys of all the blocks of its sessions."""

    def __init__(self, directory: KeyDirectory, tenant: str, needed: NeededKeys) -> None:
        self._needed = needed
        self._directory, self._file = directory, os.fsencode(directory.file_of(tenant))
        self._lock = threading.Lock()
        self._keys = TenantKeys(tenant)
        self._stamp: tuple[int, ...] | None = None
        self._secrets: dict[bytes, bytes] = {}
        self._writing: dict[str, _WorkingKey] = {}
        self._reading: dict[tuple[str, bytes], _WorkingKey] = {}
        self.keyring = Keyring(self._file)

    def prepare(self, algorithm: str) -> None:
        """Create or unwrap the data key now, so that a failure refuses the session."""
        self._next_nonce(algorithm, 0)

    def equip(self, algorithm: str) -> None:
        """Give the cipher threads a working key of their own, unless they have a usable one."""
        with self._lock:
            if not self.keyring.can_seal(algorithm):
                key = self._new_working_key(algorithm)
                self.keyring.seal_with(algorithm, key.origin, key.secret, WORKING_KEY_LIMIT_BYTES)

    def encrypt(self, algorithm: str, key: bytes, header: bytes, body: Bytes, out: Bytes) -> int:
        """Write the completed header, the encrypted body and the tag; return their length."""
        working, nonce = self._next_nonce(algorithm, len(body))
        header += working.origin + nonce
        view, end = out.data, BODY_AT + len(body) + TAG_BYTES
        view[:BODY_AT] = header
        working.gcm.encrypt_into(nonce, body.data, header + key, view[BODY_AT:end])
        return end

    def decrypt(self, algorithm: str, key: bytes, frame: Bytes, body: Bytes) -> None:
        """Decrypt the frame of the block ``key`` into ``body``, which has the exact size."""
        header = frame[:BODY_AT].tobytes()
        origin = header[HEADER.size : NONCE_AT]
        key_id, keys = origin[:KEY_ID_BYTES], self._follow_file()
        if key_id not in keys.wrapped and key_id not in keys.destroyed:
            self._needed.missing.seek(key_id)
            self._follow_file()
        with self._lock:
            working = self._reading.get((algorithm, origin)) or self._derive(algorithm, origin)
            self.keyring.add(origin, working.secret)
        gcm = working.gcm
        try:
            gcm.decrypt_into(header[NONCE_AT:], frame.data[BODY_AT:], header + key, body.data)
        except InvalidTag:
            body.fill(0)
            raise AuthenticationError("a stored block has a wrong tag; store it again") from None

    def _next_nonce(self, algorithm: str, nbytes: int) -> tuple[_WorkingKey, bytes]:
        self._follow_file()
        with self._lock:
            working = self._writing.get(algorithm)
            if working is None or working.nbytes >= WORKING_KEY_LIMIT_BYTES:
                working = self._writing[algorithm] = self._new_working_key(algorithm)
            working.nonces += 1
            working.nbytes += nbytes + TAG_BYTES
            return working, working.nonces.to_bytes(NONCE_BYTES, "big")

    def _new_working_key(self, algorithm: str) -> _WorkingKey:
        self._needed.require(self._directory, self._keys.tenant)
        while not self._keys.wrapped:
            if not self._directory.is_prepared():
                raise StorageError(f"{self._directory.path} has no keys; mount or restore it")
            self._directory.add_key(self._keys.tenant, only_first=True)
            self._reload()
        self._directory.sync()
        origin = next(reversed(self._keys.wrapped)) + secrets.token_bytes(SALT_BYTES)
        return self._derive(algorithm, origin)

    def _derive(self, algorithm: str, origin: bytes) -> _WorkingKey:
        data_key = self._data_key(origin[:KEY_ID_BYTES])
        if len(self._reading) >= _CACHED_WORKING_KEYS:
            del self._reading[next(iter(self._reading))]
        secret = derive_key(data_key, algorithm.encode() + origin, KEY_BYTES[algorithm])
        working = self._reading[algorithm, origin] = _WorkingKey(origin, AESGCM(secret), secret)
        return working

    def _data_key(self, key_id: bytes) -> bytes:
        if key_id in self._keys.destroyed:
            raise damaged("its data key was destroyed")
        if key_id not in self._keys.wrapped:
            cause = f"tenant {self._keys.tenant!r} has no data key {key_id.hex()}"
            owner = self._directory.files.index.tenant_of(key_id)
            if owner or self._needed.namespace_of(key_id):
                kind = StorageError if owner in (None, self._keys.tenant) else OtherTenantsKeyError
                raise kind(
                    f"{cause}; use the namespace and the key directory that stored the block, or "
                    f"delete the block"
                )
            self._directory.note_foreign()
            raise ForeignKeyError(f"{cause}; give all nodes the same master key")
        if key_id not in self._secrets:
            self._secrets[key_id] = self._directory.unwrap(self._keys, key_id)
            self._needed.note(self._keys.tenant, key_id)
        return self._secrets[key_id]

    def _follow_file(self) -> TenantKeys:
        stamp = stamp_of(self._file)
        with self._lock:
            if stamp != self._stamp:
                self._reload()
            return self._keys

    def _reload(self) -> None:
        stamp = stamp_of(self._file)  # before the read, so that a change in between is noticed
        self._keys = keys = self._directory.read(self._keys.tenant)
        self._secrets = {at: key for at, key in self._secrets.items() if at in keys.wrapped}
        self._writing.clear()
        self._reading.clear()
        self.keyring.clear(stamp)
        self._stamp = stamp or None
