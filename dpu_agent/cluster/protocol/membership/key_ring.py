"""The keys of a cluster, and the seal that they put on every message.

    version (1) | key epoch (4) | nonce (12) | ciphertext | tag (16)

AES-GCM authenticates version and epoch too. A ring seals with one key and opens with all of them,
so keys rotate while agents run.

Invariants:
- Each key has a cipher, and the sealing epoch has a key.
- A seal's head names the epoch whose key seals.
"""

from __future__ import annotations

import base64
import struct
from collections.abc import Mapping

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dpu_agent.cluster.protocol.limits import PROTOCOL_VERSION
from kvlane.base.seams import Rng
from kvlane.errors import ConfigError, ProtocolError, VersionMismatchError

SECRET_BYTES = 32
MAX_EPOCH = 0xFFFFFFFF
_HEAD = struct.Struct("<BI")
_NONCE_BYTES, _TAG_BYTES = 12, 16
_NONCE = slice(_HEAD.size, _HEAD.size + _NONCE_BYTES)
SEAL_BYTES = _NONCE.stop + _TAG_BYTES


class KeyRing:
    """Keys by their epoch."""

    def __init__(
        self, secrets: Mapping[int, bytes], rng: Rng, version: int = PROTOCOL_VERSION
    ) -> None:
        """``rng`` must be unpredictable outside a simulation: it keeps members' nonces apart."""
        self._version = version
        self._nonce = rng.getrandbits(8 * _NONCE_BYTES - 1)
        self.change(secrets)

    def _assert_invariants(self) -> None:
        assert self._ciphers.keys() == self.secrets.keys()
        assert self.epoch in self._ciphers
        assert _HEAD.unpack(self._head) == (self._version, self.epoch)

    def __len__(self) -> int:
        return len(self._ciphers)

    def change(self, secrets: Mapping[int, bytes], epoch: int = 0) -> None:
        """Seal with the key of ``epoch``; without such a key, with the first one."""
        self.secrets = dict(secrets)
        self._ciphers = {each: AESGCM(secret) for each, secret in secrets.items()}
        self.epoch = epoch if epoch in secrets else next(iter(secrets))
        self._head = _HEAD.pack(self._version, self.epoch)
        self._assert_invariants()

    def seal(self, plain: bytes) -> bytes:
        """Encrypt and authenticate a message."""
        self._nonce += 1
        nonce = self._nonce.to_bytes(_NONCE_BYTES, "little")
        return self._head + nonce + self._ciphers[self.epoch].encrypt(nonce, plain, self._head)

    def open(self, sealed: bytes) -> bytes:
        """The message inside a seal; ``ProtocolError`` says why there is none."""
        if len(sealed) < SEAL_BYTES:
            raise ProtocolError("the message is too short; only agents should send to this port")
        version, epoch = _HEAD.unpack_from(sealed)
        try:
            cipher = self._ciphers[epoch]
            plain = cipher.decrypt(sealed[_NONCE], sealed[_NONCE.stop :], sealed[: _HEAD.size])
        except (KeyError, InvalidTag):
            raise ProtocolError(
                f"no key of epoch {epoch} opens the message; give all agents the same "
                f"cluster.key_file"
            ) from None
        if abs(version - self._version) > 1:
            raise VersionMismatchError(
                f"the message has version {version} and this agent {self._version}; upgrade a "
                f"cluster one version at a time"
            )
        return plain


def key_line(epoch: int, secret: bytes) -> str:
    """One line of a key file."""
    return f"{epoch} {base64.b64encode(secret).decode()}"


def parse_keys(text: str, where: str) -> dict[int, bytes]:
    """The keys of a key file, in its order. Errors never show a key."""
    secrets: dict[int, bytes] = {}
    remedy = "write the file with `kvlane cluster keygen FILE`"
    for number, line in enumerate(text.splitlines(), 1):
        if not (words := line.partition("#")[0].split()):
            continue
        try:
            first, second = words
            epoch, secret = int(first), base64.b64decode(second, validate=True)
        except ValueError:
            epoch, secret = 0, b""
        if len(secret) != SECRET_BYTES or not 0 < epoch <= MAX_EPOCH:
            raise ConfigError(f"{where}, line {number}: not an epoch and a key; {remedy}")
        if secrets.setdefault(epoch, secret) != secret:
            raise ConfigError(f"{where}, line {number}: epoch {epoch} has two keys; renumber one")
    if not secrets:
        raise ConfigError(f"{where}: the file has no key; {remedy}")
    return secrets
