"""Steps check their parameters, and keep their packed form."""

from __future__ import annotations

import copy
import pickle
from dataclasses import asdict, astuple, replace
from typing import Any

import pytest

from kvlane.codecs.steps import (
    Step,
    pack_steps,
    parse_pipeline,
    unpack_steps,
)
from kvlane.errors import ConfigError
from tests.support.offload.step_runs import step_of

STEPS = (
    Step("int4", dtype="float16", group=0, channels=96),
    Step("zstd", level=19),
    Step("aes-128-gcm", undo=True, key=b"k" * 16, nonce=b"n" * 12, aad=b"a"),
    Step("sha256", digest_only=True),
)


def test_packed_steps_come_back_whatever_follows() -> None:
    assert unpack_steps(pack_steps(STEPS) + bytes(9)) == STEPS
    assert pack_steps(STEPS[:1]) == bytes.fromhex("01 0a000101 00000000 60000000 00000000")


def test_malformed_steps_are_refused() -> None:
    packed = pack_steps(STEPS)
    cut = [packed[:end] for end in range(len(packed))]
    unknown = [packed[:at] + b"\xff" + packed[at + 1 :] for at in range(5)]
    for data in (*cut, *unknown, b"\0", b"\x09" + packed[1:17] * 9):
        with pytest.raises(ConfigError):
            unpack_steps(data)
    for steps in ((), STEPS * 3):
        with pytest.raises(ConfigError, match="pass 1 to 8"):
            pack_steps(steps)


@pytest.mark.parametrize(
    ("algorithm", "option", "value"),
    [
        ("lz4", "algorithm", "rot13"),
        ("lz4", "level", 13),
        ("zstd", "level", 1.0),
        ("zstd", "digest_only", True),
        ("int8", "group", 0),
        ("int8", "channels", -1),
        ("int8", "dtype", "float32"),
        ("aes-256-gcm", "key", bytes(16)),
        ("aes-128-gcm", "key", "k" * 16),
        ("aes-128-gcm", "nonce", b"short"),
        pytest.param("aes-128-gcm", "aad", bytes(1025), id="aad"),
    ],
)
def test_a_wrong_parameter_is_named(algorithm: str, option: str, value: Any) -> None:
    with pytest.raises(ConfigError, match=option):
        replace(step_of(algorithm), **{option: value})


def test_a_key_is_not_shown() -> None:
    assert "kkk" not in repr(STEPS)


def test_a_pipeline_has_a_fixed_order_and_one_step_of_a_kind() -> None:
    assert list(parse_pipeline("CRC32C, zstd int8").values()) == ["int8", "zstd", "crc32c"]
    assert parse_pipeline("") == {}
    for text in ("zstd,lz4", "rot13"):
        with pytest.raises(ConfigError, match=text):
            parse_pipeline(text)


@pytest.mark.parametrize("step", STEPS)
def test_packing_leaves_no_trace_in_a_step(step: Step) -> None:
    fresh, packed = replace(step), pack_steps([step])
    assert (pickle.dumps(step), astuple(step)) == (pickle.dumps(fresh), astuple(fresh))
    for same in (Step(**asdict(step)), copy.deepcopy(step), pickle.loads(pickle.dumps(step))):
        assert (same, pack_steps([same])) == (step, packed)
