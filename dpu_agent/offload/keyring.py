"""A tenant's working keys as the cipher threads see them. ``TenantCipher`` chooses them."""

from __future__ import annotations

from typing import Any

import numpy as np

from dpu_agent.base._ticket_kernels import GATE_WORDS
from dpu_agent.data.cipher import key_state
from dpu_agent.data.cipher.key_state import KEYRING, WORKING_KEY
from dpu_agent.offload._keyring_kernels import write_keyring
from dpu_agent.offload.thread_state import PATH_BYTES
from kvlane.codecs.steps import KEY_BYTES
from kvlane.kernels.native.records import Address

CIPHERS = tuple(KEY_BYTES)
_OPENING_KEYS = 1024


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
        self.address: Address[key_state.Keyring] = Address(self._record.ctypes.data)
        self._rows: dict[tuple[bytes, int], int] = {}
        """The row of each opening key by its origin and its length, the oldest first."""

    def clear(self, stamp: tuple[int, ...]) -> None:
        """Erase all keys. Later ones stem from the file with this inode, time and size."""
        self._write(self._keys, np.zeros(len(CIPHERS) + len(self._rows), WORKING_KEY))
        self._rows.clear()
        self._change(key_count=len(CIPHERS))
        inode, modified_ns, file_bytes = stamp or (0, 0, 0)
        self._change(inode=inode, modified_ns=modified_ns, file_bytes=file_bytes)

    def add(self, origin: bytes, secret: bytes) -> None:
        """Let the threads open the frames of this origin. The oldest key makes room."""
        if (origin, len(secret)) in self._rows:
            return
        is_full = len(self._rows) == _OPENING_KEYS
        row = self._rows.pop(next(iter(self._rows))) if is_full else len(CIPHERS) + len(self._rows)
        self._rows[origin, len(secret)] = row
        self._write(self._keys[row:], _key_of(origin, secret, 0))
        self._change(key_count=len(CIPHERS) + len(self._rows))

    def can_seal(self, algorithm: str) -> bool:
        """Return whether the threads have a key that is not used up."""
        return bool(self._keys["left_bytes"][CIPHERS.index(algorithm)] > 0)

    def seal_with(self, algorithm: str, origin: bytes, secret: bytes, limit_bytes: int) -> None:
        """Give the threads a new key. They count its nonces, so nothing else may seal with it."""
        self.add(origin, secret)
        self._write(self._keys[CIPHERS.index(algorithm) :], _key_of(origin, secret, limit_bytes))

    def _change(self, **fields: int) -> None:
        changed = self._record.copy()
        for name, value in fields.items():
            changed[name] = np.uint64(value % (1 << 64)).view(np.int64)
        self._write(self._record, changed)

    def _write(self, target: Any, rows: Any) -> None:
        write_keyring(
            Address(self._gate.ctypes.data), target.ctypes.data, rows.ctypes.data, rows.nbytes
        )


def _key_of(origin: bytes, secret: bytes, left_bytes: int) -> Any:
    key = np.zeros(1, WORKING_KEY)
    key["secret"][0, : len(secret)], key["origin"] = list(secret), list(origin)
    key["secret_bytes"], key["left_bytes"] = len(secret), left_bytes
    return key
