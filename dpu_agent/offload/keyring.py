"""A tenant's working keys as the cipher threads see them. ``TenantCipher`` chooses them."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import numpy as np

from dpu_agent.data import cipher_state
from dpu_agent.offload import _gcm_kernels as gcm
from dpu_agent.offload import frames
from dpu_agent.offload._gcm_kernels import KEYRING, PATH_BYTES, WORKING_KEY, write_keyring
from kvlane.codecs.steps import KEY_BYTES, TAG_BYTES
from kvlane.native._ticket_kernels import GATE_WORDS

CIPHERS = tuple(KEY_BYTES)
_OPENING_KEYS = 1024

assert (cipher_state.HEAD_BYTES, cipher_state.TAG_BYTES) == (frames.BODY_AT, TAG_BYTES)
assert gcm.LABEL_AT + gcm.LABEL_BYTES == gcm.NONCE_AT == frames.NONCE_AT


@lru_cache(maxsize=_OPENING_KEYS)
def label_of(algorithm: str, origin: bytes) -> bytes:
    """Return the label of the frames that a working key has encrypted, without other steps."""
    return frames.Recipe(encrypt=algorithm).pack() + origin


class Keyring:
    """One thread at a time may call. The keys count only while the key file is unchanged."""

    def __init__(self, file: bytes) -> None:
        self._gate = np.zeros(GATE_WORDS, np.int64)
        self._path = np.frombuffer(
            file.ljust(PATH_BYTES, b"\0")[: PATH_BYTES - 1] + b"\0", np.uint8
        )
        self._keys = np.zeros(len(CIPHERS) + _OPENING_KEYS, WORKING_KEY)
        self._record = np.zeros(1, KEYRING)
        self._record["gate"], self._record["path"] = self._gate.ctypes.data, self._path.ctypes.data
        self._record["keys"], self._record["key_count"] = self._keys.ctypes.data, len(CIPHERS)
        self.address = int(self._record.ctypes.data)
        self._rows: dict[bytes, int] = {}
        """The row of each opening key, the oldest first."""

    def clear(self, stamp: tuple[int, ...]) -> None:
        """Erase all keys. Later ones stem from the file with this inode, time and size."""
        self._write(self._keys, np.zeros(len(CIPHERS) + len(self._rows), WORKING_KEY))
        self._rows.clear()
        self._change(key_count=len(CIPHERS))
        inode, modified_ns, file_bytes = stamp or (0, 0, 0)
        self._change(inode=inode, modified_ns=modified_ns, file_bytes=file_bytes)

    def add(self, label: bytes, secret: bytes) -> None:
        """Let the threads open the frames with this label. The oldest key makes room."""
        if label in self._rows:
            return
        is_full = len(self._rows) == _OPENING_KEYS
        row = self._rows.pop(next(iter(self._rows))) if is_full else len(CIPHERS) + len(self._rows)
        self._rows[label] = row
        self._write(self._keys[row:], _key_of(label, secret, 0))
        self._change(key_count=len(CIPHERS) + len(self._rows))

    def can_seal(self, algorithm: str) -> bool:
        """Return whether the threads have a key that is not used up."""
        return bool(self._keys["left_bytes"][CIPHERS.index(algorithm)] > 0)

    def seal_with(self, algorithm: str, label: bytes, secret: bytes, limit_bytes: int) -> None:
        """Give the threads a new key. They count its nonces, so nothing else may seal with it."""
        self.add(label, secret)
        self._write(self._keys[CIPHERS.index(algorithm) :], _key_of(label, secret, limit_bytes))

    def _change(self, **fields: int) -> None:
        changed = self._record.copy()
        for name, value in fields.items():
            changed[name] = np.uint64(value % (1 << 64)).view(np.int64)
        self._write(self._record, changed)

    def _write(self, target: Any, rows: Any) -> None:
        write_keyring(self._gate.ctypes.data, target.ctypes.data, rows.ctypes.data, rows.nbytes)


def _key_of(label: bytes, secret: bytes, left_bytes: int) -> Any:
    key = np.zeros(1, WORKING_KEY)
    key["secret"][0, : len(secret)], key["label"] = list(secret), list(label)
    key["secret_bytes"], key["left_bytes"] = len(secret), left_bytes
    return key
