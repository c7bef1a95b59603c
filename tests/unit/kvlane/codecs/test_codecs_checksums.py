"""Checksums agree with RFC 3720, B.4 and with the example of SHA-256."""

from __future__ import annotations

import google_crc32c
import numpy as np
import pytest

from kvlane.codecs.steps import (
    Step,
)
from kvlane.errors import CodecError
from tests.support.offload.step_runs import output_of

READ_COMMAND = bytes.fromhex(
    "01c00000 00000000 00000000 00000000 14000000 00000400"
    "00000014 00000018 28000000 00000000 02000000 00000000"
)


@pytest.mark.parametrize(
    ("algorithm", "data", "digest"),
    [
        ("crc32c", bytes(32), "aa36918a"),
        ("crc32c", b"\xff" * 32, "43aba862"),
        ("crc32c", bytes(range(32)), "4e79dd46"),
        ("crc32c", bytes(range(32))[::-1], "5cdb3f11"),
        ("crc32c", READ_COMMAND, "563a96d9"),
        ("sha256", b"abc", "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"),
    ],
)
def test_published_vectors(algorithm: str, data: bytes, digest: str) -> None:
    assert output_of([Step(algorithm, digest_only=True)], data).hex() == digest
    assert output_of([Step(algorithm)], data) == data + bytes.fromhex(digest)
    with pytest.raises(CodecError, match="does not match"):
        output_of([Step(algorithm, undo=True)], b"?" + data[1:] + bytes.fromhex(digest))


def test_a_long_crc_is_that_of_the_python_function() -> None:
    data = np.random.default_rng(1).bytes(200_001)
    wanted = google_crc32c.value(data).to_bytes(4, "little")
    assert output_of([Step("crc32c", digest_only=True)], data) == wanted
