"""The header of a frame, which is a block that has passed a pipeline.

A frame is the header, the body, GCM's tag if it is encrypted, and a checksum of all that if it has
one. An encrypted frame's header continues with the data key's id, a salt and the nonce.
A custom step's output follows its name, and both pass the later steps.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dpu_agent.data.cipher.frame_mark import MARK_BYTES, mark_of
from kvlane.codecs.steps import (
    ALGORITHMS,
    CALIBRATED,
    CUSTOM,
    DTYPES,
    KIND_OF,
    KINDS,
    NONCE_BYTES,
    QUANTISE,
    TAG_BYTES,
)
from kvlane.errors import CodecError, StorageFormatError
from kvlane.limits import MAX_BLOCK_BYTES

Bytes = NDArray[np.uint8]
VERSION = 1
_RECIPE = struct.Struct("<B4sB2xI")
"""The version, each kind's algorithm number plus 1 (0 for none), the dtype and the group."""
HEADER = struct.Struct(f"<{MARK_BYTES}sI{_RECIPE.size}s")
"""The mark, the plain length and the recipe. No version may move the first two or its number."""
KEY_ID_BYTES, SALT_BYTES = 8, 24
NONCE_AT = HEADER.size + KEY_ID_BYTES + SALT_BYTES
BODY_AT = NONCE_AT + NONCE_BYTES
"""The length of an encrypted frame's header."""
_DIGEST_BYTES = {"": 0, "crc32c": 4, "sha256": 32}
_NAMES = dict(enumerate(("", *ALGORITHMS))) | dict(enumerate((*CALIBRATED, CUSTOM), 128))
_NUMBERS = {name: number for number, name in _NAMES.items()}


@dataclass(frozen=True, slots=True)
class Recipe:
    """The algorithm of each kind, or "" for none, and the parameters of quantising."""

    quantise: str = ""
    compress: str = ""
    encrypt: str = ""
    checksum: str = ""
    dtype: str = DTYPES[0]
    group: int = 0
    """The elements that share a scale, or the quality of a calibrated step."""

    @property
    def is_calibrated(self) -> bool:
        """Whether the lossy step needs tables."""
        return self.quantise in CALIBRATED

    @property
    def names(self) -> tuple[str, ...]:
        """The four algorithms in the order of ``KINDS``."""
        return self.quantise, self.compress, self.encrypt, self.checksum

    @property
    def header_bytes(self) -> int:
        """The bytes before the body."""
        return BODY_AT if self.encrypt else HEADER.size

    @property
    def digest_bytes(self) -> int:
        """The checksum's size."""
        return _DIGEST_BYTES[self.checksum]

    @property
    def added_bytes(self) -> int:
        """The frame's size without the body."""
        return self.header_bytes + TAG_BYTES * bool(self.encrypt) + self.digest_bytes

    def pack(self) -> bytes:
        """Return the form that a header holds."""
        numbers = bytes(map(_NUMBERS.__getitem__, self.names))
        return _RECIPE.pack(VERSION, numbers, DTYPES.index(self.dtype), self.group)

    @classmethod
    def unpack(cls, packed: bytes) -> Recipe:
        """Read a recipe. A newer one raises ``StorageFormatError``, so that its block is kept."""
        version, numbers, dtype, group = _RECIPE.unpack(packed)
        if version > VERSION or not _NAMES.keys() >= {*numbers} or dtype >= len(DTYPES):
            raise StorageFormatError("a block is of a newer release; upgrade this agent")
        kinds = {KIND_OF.get(_NAMES[each], QUANTISE): _NAMES[each] for each in numbers if each}
        quantise, compress, encrypt, checksum = (kinds.get(kind, "") for kind in KINDS)
        recipe = cls(quantise, compress, encrypt, checksum, DTYPES[dtype], group)
        if recipe.pack() != packed:
            raise damaged("its steps are malformed")
        return recipe


def damaged(cause: str) -> CodecError:
    """Return the error for a frame that can never be decoded."""
    return CodecError(f"a stored block is unreadable: {cause}; store it again")


def read_header(frame: Bytes) -> tuple[bytes, int, bytes]:
    """Return a frame's mark, plain length and packed recipe, or raise ``CodecError``."""
    if len(frame) < HEADER.size:
        raise damaged("its header is cut off")
    mark, length, packed = HEADER.unpack_from(frame.data)
    if length > MAX_BLOCK_BYTES:
        raise damaged(f"its header claims {length} bytes")
    return mark, length, packed


def plain_length(frame: Bytes) -> int:
    """Return the length of the decoded block. The frame's first bytes are enough."""
    return read_header(frame)[1]


def recipe_of(key: bytes, block: Bytes) -> Recipe | None:
    """Return the steps that a block has passed; None if it is no frame."""
    if block[:MARK_BYTES].tobytes() != mark_of(key):
        return None
    return Recipe.unpack(read_header(block)[2])


def data_key_id(key: bytes, head: Bytes) -> bytes:
    """Return the id of the data key in a block's first bytes; empty if it is no encrypted frame."""
    if len(head) < BODY_AT:
        return b""
    mark, _, packed = HEADER.unpack_from(head.data)
    version, (_, _, encrypt, _), *_ = _RECIPE.unpack(packed)
    is_encrypted = mark == mark_of(key) and version == VERSION and encrypt
    return head[HEADER.size :][:KEY_ID_BYTES].tobytes() if is_encrypted else b""


def is_self_checking(frame: Bytes) -> bool:
    """Return whether a frame has a tag or a checksum, so that decoding notices damage."""
    _, _, encrypt, checksum = _RECIPE.unpack(read_header(frame)[2])[1]
    return bool(encrypt or checksum)
