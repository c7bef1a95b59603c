"""DH-HMAC-CHAP (Base 8.13.5): keys, the responses of both ends, and the controller's messages."""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
import struct
import zlib
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

from dpu_agent.config.nvmeof import is_nqn
from kvlane.errors import ConfigError

HASHES = {1: "sha256", 2: "sha384", 3: "sha512"}
NO_GROUP, FFDHE2048 = 0, 1
MESSAGE = struct.Struct("<2s2xHBxBBHI")
"""Type, transaction, the hash's length, two bytes that vary, the DH value's length, a number."""
NEGOTIATE, CHALLENGE, REPLY, SUCCESS1, SUCCESS2 = b"\0\0", b"\1\1", b"\1\2", b"\1\3", b"\1\4"
FAILURE1 = b"\0\xf1"
HOST, CONTROLLER = b"HostHost", b"Controller"
_DH_BYTES, _EXPONENT_BYTES = 256, 32
_DESCRIPTORS_AT, _DESCRIPTOR_BYTES, _LIST_BYTES = 8, 64, 30
_CHAP = 1


def _ffdhe2048() -> int:
    """Compute the prime by its formula in RFC 7919, appendix A.1."""
    guard_bits, e, divisor = 64, 0, 1
    term = 1 << 1918 + guard_bits
    while term:
        e, term, divisor = e + term, term // divisor, divisor + 1
    return (1 << 2048) - (1 << 1984) + ((e >> guard_bits) + 560316 << 64) - 1


PRIME = _ffdhe2048()


class ChapFailure(IntEnum):
    """The explanations of AUTH_Failure1 (Base 8.13.4.2)."""

    WRONG_KEY = 1
    PROTOCOL_UNUSABLE = 2
    SECURE_CHANNEL_MISMATCH = 3
    HASH_UNUSABLE = 4
    GROUP_UNUSABLE = 5
    INCORRECT_PAYLOAD = 6
    INCORRECT_MESSAGE = 7


class ChapKey(NamedTuple):
    """The key of one host or subsystem, after the transformation that its text names."""

    nqn: str
    secret: bytes

    def __repr__(self) -> str:
        return f"ChapKey({self.nqn!r})"

    @classmethod
    def parse(cls, nqn: str, text: str) -> ChapKey:
        """Read a key as `nvme gen-dhchap-key` prints it, or raise ``ConfigError`` (8.13.5.8)."""
        found = re.fullmatch(r"DHHC-1:0([0-3]):([A-Za-z0-9+/]+={0,2}):", text)
        try:
            data = base64.b64decode(found[2]) if found else b""
        except binascii.Error:
            data = b""
        secret, checksum = data[:-4], int.from_bytes(data[-4:], "little")
        if not found or len(secret) not in (32, 48, 64) or zlib.crc32(secret) != checksum:
            raise ConfigError("the key is damaged; copy all that `nvme gen-dhchap-key` prints")
        if name := HASHES.get(int(found[1])):
            secret = hmac.digest(secret, nqn.encode() + b"NVMe-over-Fabrics", name)
        return cls(nqn, secret)


def parse_keys(text: str, where: str) -> dict[str, ChapKey]:
    """Read lines of an NQN and its key, or raise ``ConfigError``, which never shows a key."""
    keys = {}
    for number, line in enumerate(text.splitlines(), 1):
        if not (words := re.sub(r"(^|\s)#.*", "", line).split()):
            continue
        try:
            if len(words) != 2 or not is_nqn(words[0]) or words[0] in keys:
                raise ConfigError("write an NQN that no other line has, a space, and its key")
            keys[words[0]] = ChapKey.parse(*words)
        except ConfigError as error:
            raise ConfigError(f"{where}, line {number}: {error}") from None
    if not keys:
        raise ConfigError(f"{where} has no key; write a host's NQN and its key on each line")
    return keys


class Transaction(NamedTuple):
    """The facts on which both ends have agreed."""

    number: int
    hash_name: str
    shared: bytes = b""
    """The secret of the Diffie-Hellman exchange, if there is one."""

    def response(
        self, key: ChapKey, role: bytes, peer_nqn: str, challenge: bytes, sequence: int
    ) -> bytes:
        """Compute the response of the key's owner (8.13.5.4 and 8.13.5.5)."""
        if self.shared:
            session_key = hashlib.new(self.hash_name, self.shared).digest()
            challenge = hmac.digest(session_key, challenge, self.hash_name)
        numbers = struct.pack("<IHB", sequence, self.number, 0)
        text = challenge + numbers + role + f"{key.nqn}\0{peer_nqn}".encode()
        return hmac.digest(key.secret, text, self.hash_name)


class _FailedError(Exception):
    """Carries a ``ChapFailure``."""


class Authentication:
    """The controller's end for one queue. A host may begin anew at any time."""

    def __init__(
        self, host: ChapKey, nqn: str, own: ChapKey | None, random_bytes: Callable[[int], bytes]
    ) -> None:
        self._host, self._nqn, self._own, self._random_bytes = host, nqn, own, random_bytes
        self._awaited, self._transaction = NEGOTIATE, Transaction(0, "")
        self._challenge, self._sequence, self._exponent = b"", 0, 0
        self.answer = b""
        """The message for the host's next Authentication Receive."""
        self.has_passed = False
        self.failure: ChapFailure | None = None

    def take(self, message: bytes) -> None:
        """Take in the data of an Authentication Send."""
        kind, number = message[:2], int.from_bytes(message[4:6], "little")
        try:
            if self.failure or len(message) < _DESCRIPTORS_AT:
                raise _FailedError(self.failure or ChapFailure.INCORRECT_PAYLOAD)
            if kind == NEGOTIATE:
                self._negotiate(message, number)
            elif (kind, number) != (self._awaited, self._transaction.number):
                raise _FailedError(ChapFailure.INCORRECT_MESSAGE)
            elif kind == REPLY:
                self._check_reply(message)
            else:
                self._awaited, self.has_passed = NEGOTIATE, True
        except _FailedError as failed:
            self.failure, self.has_passed = failed.args[0], False
            self.answer = struct.pack("<2s2xHBB", FAILURE1, number, 1, failed.args[0])

    def _negotiate(self, message: bytes, number: int) -> None:
        end = _DESCRIPTORS_AT + message[7] * _DESCRIPTOR_BYTES
        if message[6] or len(message) < end:
            raise _FailedError(
                ChapFailure.SECURE_CHANNEL_MISMATCH if message[6] else ChapFailure.INCORRECT_PAYLOAD
            )
        starts = range(_DESCRIPTORS_AT, end, _DESCRIPTOR_BYTES)
        offer = next(
            (message[at:][:_DESCRIPTOR_BYTES] for at in starts if message[at] == _CHAP), b""
        )
        if not offer:
            raise _FailedError(ChapFailure.PROTOCOL_UNUSABLE)
        hashes, groups = offer[4:][:_LIST_BYTES][: offer[2]], offer[4 + _LIST_BYTES :][: offer[3]]
        hash_id = next((each for each in HASHES if each in hashes), None)
        group = next((each for each in (FFDHE2048, NO_GROUP) if each in groups), None)
        if hash_id is None or group is None:
            raise _FailedError(ChapFailure.GROUP_UNUSABLE if hash_id else ChapFailure.HASH_UNUSABLE)
        self._awaited, self._transaction = REPLY, Transaction(number, HASHES[hash_id])
        self._challenge = self._random_bytes(hashlib.new(HASHES[hash_id]).digest_size)
        self._sequence = int.from_bytes(self._random_bytes(4), "big") or 1
        self._exponent = int.from_bytes(self._random_bytes(_EXPONENT_BYTES), "big") * bool(group)
        public = pow(2, self._exponent, PRIME).to_bytes(_DH_BYTES, "big") * bool(group)
        facts = len(self._challenge), hash_id, group, len(public), self._sequence
        self.answer = MESSAGE.pack(CHALLENGE, number, *facts) + self._challenge + public

    def _check_reply(self, message: bytes) -> None:
        size, body = len(self._challenge), message[MESSAGE.size :]
        dh_bytes = _DH_BYTES * bool(self._exponent)
        if len(body) < 2 * size + dh_bytes:
            raise _FailedError(ChapFailure.INCORRECT_PAYLOAD)
        _, number, length, challenges, _, stated_bytes, sequence = MESSAGE.unpack_from(message)
        response, challenge = body[:size], body[size : 2 * size]
        public, transaction = int.from_bytes(body[2 * size :][:dh_bytes], "big"), self._transaction
        if (length, stated_bytes) != (size, dh_bytes) or (dh_bytes and not 1 < public < PRIME - 1):
            raise _FailedError(ChapFailure.INCORRECT_PAYLOAD)
        if dh_bytes:
            shared = pow(public, self._exponent, PRIME).to_bytes(_DH_BYTES, "big")
            transaction = transaction._replace(shared=shared)
        right = transaction.response(self._host, HOST, self._nqn, self._challenge, self._sequence)
        if not hmac.compare_digest(response, right):
            raise _FailedError(ChapFailure.WRONG_KEY)
        self.answer = MESSAGE.pack(SUCCESS1, number, size, bool(challenges), 0, 0, 0)
        if challenges:
            if self._own is None or challenge == self._challenge:
                raise _FailedError(ChapFailure.WRONG_KEY)
            facts = self._host.nqn, challenge, sequence
            self.answer += transaction.response(self._own, CONTROLLER, *facts)
        # Some hosts send a Success2 although they have not challenged the controller.
        self._awaited, self.has_passed = SUCCESS2, self.has_passed or not challenges
