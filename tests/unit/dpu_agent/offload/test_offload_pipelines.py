"""A session gets the right steps, and a frame gives back its block or an error."""

from __future__ import annotations

import hashlib
import hmac
import json
from base64 import b64decode
from itertools import product

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import aes_key_unwrap

from dpu_agent.data.cipher.frame_mark import mark_of
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.missing_keys import ForeignKeyError
from dpu_agent.offload.pipelines import Pipelines
from kvlane.errors import (
    AuthenticationError,
    CodecError,
    ConfigError,
    OutputTooSmallError,
    StorageError,
)
from kvlane.namespace import Namespace
from tests.support.driver.driver_calls import payload
from tests.support.offload.pipelines import AES, BLOCK, KEY, KeyPlace, decoded, encoded

LOSSLESS = [
    ",".join(names)
    for names in product(
        ("", "zstd", "lz4", "deflate"), ("", "aes-128-gcm", AES), ("", "crc32c", "sha256")
    )
]
KEYLESS = Pipelines(OffloadConfig())


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> KeyPlace:
    return KeyPlace(tmp_path_factory.mktemp("keys"))


@pytest.mark.slow
@pytest.mark.parametrize("text", LOSSLESS)
def test_a_session_without_steps_decodes_every_chain(place: KeyPlace, text: str) -> None:
    writer, reader = place.start(text), place.start("")
    assert decoded(reader, frame := encoded(writer)) == BLOCK.tobytes()
    assert (len(frame) < len(BLOCK)) == (not text.startswith(","))
    for nbytes in (0, 1, 4097):
        frame = encoded(writer, noise := payload(1, nbytes)[0])
        assert len(frame) == writer.bound(nbytes)
        assert decoded(reader, frame) == noise.tobytes()
        for room in (3, len(frame) - 1):
            with pytest.raises(OutputTooSmallError):
                writer.encode(KEY, noise, np.empty(room, np.uint8))


@pytest.mark.slow
@pytest.mark.parametrize("lossy", ["fp8-e4m3", "fp8-e5m2", "int8", "int4"])
@pytest.mark.parametrize("nbytes", [6, 258, 4096])
def test_later_steps_add_no_loss(place: KeyPlace, lossy: str, nbytes: int) -> None:
    reader, block = place.start(""), BLOCK[:nbytes]
    (back,) = {decoded(reader, encoded(place.start(f"{lossy},{t}"), block)) for t in LOSSLESS}
    assert np.allclose(np.frombuffer(back, np.float16), block.view(np.float16), atol=0.13)


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("text", [AES, f"int8,zstd,{AES}", "lz4,crc32c", "sha256"])
def test_every_changed_or_missing_byte_is_noticed(place: KeyPlace, text: str) -> None:
    frame = encoded(pipeline := place.start(text), BLOCK[:512])
    for at in range(len(frame)):
        changed = frame.copy()
        changed[at] ^= 1 << at % 8
        with pytest.raises((CodecError, ForeignKeyError, StorageError)):
            decoded(pipeline, changed)
        with pytest.raises(CodecError):
            decoded(pipeline, frame[:at])


@pytest.mark.parametrize("text", ["zstd", "lz4", "deflate", "int8", ""])
@pytest.mark.parametrize("change", [-1, 1])
def test_the_block_must_have_the_plain_length(place: KeyPlace, text: str, change: int) -> None:
    frame = encoded(pipeline := place.start(text)).copy()
    frame[17] = int(frame[17]) + change
    with pytest.raises(CodecError):
        decoded(pipeline, frame)


def test_a_frame_opens_only_for_its_key_tenant_and_release(place: KeyPlace) -> None:
    frame, out = encoded(pipeline := place.start()).copy(), np.ones_like(BLOCK)
    with pytest.raises(AuthenticationError):
        pipeline.decode(KEY[:-1] + b"x", frame, out)
    assert not out.any()
    with pytest.raises(StorageError, match="'b' has no data key"):
        decoded(place.start(tenant="b"), frame)
    with pytest.raises(ConfigError, match="has no keys"):
        decoded(KEYLESS.for_session(Namespace(name="a"), ""), frame)
    frame[20] += 1
    with pytest.raises(StorageError, match="newer release"):
        decoded(pipeline, frame)


def test_frames_and_key_files_have_the_documented_format(place: KeyPlace) -> None:
    def hkdf(secret: bytes, info: bytes) -> bytes:
        return hmac.digest(hmac.digest(bytes(32), secret, "sha256"), info + b"\1", "sha256")

    frame = encoded(place.start(f"{AES},sha256")).tobytes()
    assert frame[:32] == mark_of(KEY) + bytes.fromhex("00100000 01 00000207 00 0000 00000000")
    assert frame[-32:] == hashlib.sha256(frame[:-32]).digest()
    saved = json.loads((place.directory / f"{hashlib.sha256(b'a').hexdigest()}.json").read_text())
    master = b64decode(place.master.read_text().split()[1])
    wrapping = hkdf(master, f"kvlane key {frame[32:40].hex()} a".encode())
    data_key = aes_key_unwrap(wrapping, bytes.fromhex(saved["keys"][0]["wrapped"]))
    gcm = AESGCM(hkdf(data_key, AES.encode() + frame[32:64]))
    assert gcm.decrypt(frame[64:76], frame[76:-32], frame[:76] + KEY) == BLOCK.tobytes()


@pytest.mark.parametrize(
    ("everyone", "tenant", "asked", "text"),
    [
        ("", "", "", ""),
        (AES, "zstd", "CRC32C int8", f"int8,zstd,{AES},crc32c"),
        (f"{AES},sha256", "aes-128-gcm", "aes-128-gcm,crc32c", f"{AES},sha256"),
        ("aes-128-gcm,crc32c", "", f"{AES},sha256", f"{AES},sha256"),
        ("zstd", "lz4,int8", "deflate,int4", "int8,lz4"),
    ],
)
def test_steps_merge(place: KeyPlace, everyone: str, tenant: str, asked: str, text: str) -> None:
    steps = {"a": tenant, "b": "int4"}
    assert place.start(asked, pipeline=everyone, tenant_steps=steps).text == text


@pytest.mark.parametrize(
    ("dtype", "number"),
    [("bfloat16 of torch.float16", 0), ("float16 auto", 1), ("torch.bfloat16", 0), ("FP16", 1)],
)
def test_the_namespace_gives_dtype_and_group(dtype: str, number: int) -> None:
    pipeline = KEYLESS.for_session(Namespace(kv_dtype=dtype, head_dim=64), "int8")
    assert encoded(pipeline, np.zeros(256, np.uint8))[[25, 28]].tolist() == [number, 64]


@pytest.mark.parametrize(
    ("dtype", "asked", "cause"),
    [
        ("uint8 of torch.bfloat16", "int8", "cannot be quantised"),
        ("", "int4", "cannot be quantised"),
        ("", AES, "has no keys"),
        ("", "zip", "unknown pipeline step"),
    ],
)
def test_an_unusable_pipeline_is_refused(dtype: str, asked: str, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        KEYLESS.for_session(Namespace(kv_dtype=dtype), asked)
