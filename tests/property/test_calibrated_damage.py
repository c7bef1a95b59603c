"""Cut or damaged tables and frames are refused, and never give a wrong block or a crash."""

import functools
import json
import struct
from dataclasses import asdict
from hashlib import sha256

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dpu_agent.offload.calibrated import BlockPast, Calibration
from dpu_agent.offload.calibration.tables import parse_tables
from dpu_agent.offload.frames import Recipe
from dpu_agent.offload.pipelines import Pipeline
from kvlane.codecs.steps import CALIBRATED
from kvlane.errors import CodecError, ConfigError, MissingTablesError, StorageFormatError
from tests.support.offload.codec_tables import BLOCK_BYTES, blocks_of, layout_of, tables_of
from tests.support.offload.pipelines import KEY

REFUSALS = CodecError, ConfigError, MissingTablesError, StorageFormatError


class OneTables:
    def get(self, tables_id):
        if tables_id != tables_of().id:
            raise MissingTablesError("a block needs other tables")
        return tables_of()


@functools.cache
def framed(step, checksum):
    recipe = Recipe(quantise=step, checksum=checksum, group=5)
    pipeline = Pipeline(recipe, None, OneTables(), Calibration(tables_of(), layout_of()))
    frame = np.empty(pipeline.bound(BLOCK_BYTES), np.uint8)
    return pipeline, frame[: pipeline.encode(KEY, blocks_of(0, 2)[0][1], frame, BlockPast(16))]


def place_in(data, raw):
    """Half of the places lie in the headers."""
    return data.draw(st.integers(0, 200) | st.integers(0, len(raw) - 1))


def flipped(data, raw):
    damaged = raw.copy()
    damaged[place_in(data, raw)] ^= data.draw(st.integers(1, 255))
    return damaged


@pytest.mark.slow
@given(st.data(), st.booleans())
def test_cut_or_damaged_tables_are_refused(data, cuts):
    raw = tables_of(reach=0).raw
    with pytest.raises(StorageFormatError):
        parse_tables(raw[: place_in(data, raw)].copy() if cuts else flipped(data, raw))


@pytest.mark.slow
@given(
    st.sampled_from(["layers", "heads", "head_dim", "turned_pairs", "reach", "unknown"]),
    st.integers(-2, 1 << 70) | st.text(max_size=3) | st.none() | st.floats() | st.booleans(),
)
def test_a_false_header_with_a_right_hash_is_refused(name, value):
    tables = tables_of(reach=0)
    header = asdict(tables.header)
    if json.dumps(header.get(name, ())) != json.dumps(value):
        text = json.dumps(header | {name: value}).encode().ljust(1000)
        body = text + tables.raw[-tables.header.array_bytes :].tobytes()
        start = struct.pack("<4sII32s", b"KVTB", 1, len(text), sha256(body).digest())
        with pytest.raises(StorageFormatError):
            parse_tables(np.frombuffer(start + body, np.uint8))


@pytest.mark.slow
@given(st.data(), st.sampled_from(CALIBRATED))
def test_a_cut_frame_is_refused(data, step):
    pipeline, frame = framed(step, "")
    with pytest.raises(CodecError):
        pipeline.decode(KEY, frame[: place_in(data, frame)].copy(), np.empty(BLOCK_BYTES, np.uint8))


@pytest.mark.slow
@given(st.data(), st.sampled_from(CALIBRATED))
def test_a_damaged_frame_with_a_checksum_is_refused(data, step):
    pipeline, frame = framed(step, "crc32c")
    with pytest.raises(REFUSALS):
        pipeline.decode(KEY, flipped(data, frame), np.empty(BLOCK_BYTES, np.uint8))


@pytest.mark.slow
@given(st.data(), st.sampled_from(CALIBRATED))
def test_a_damaged_frame_that_passes_its_slots_checksum_writes_only_its_block(data, step):
    pipeline, frame = framed(step, "")
    out = np.zeros(BLOCK_BYTES + 64, np.uint8)
    try:
        with np.errstate(all="ignore"):
            assert pipeline.decode(KEY, flipped(data, frame), out[:BLOCK_BYTES]) == BLOCK_BYTES
    except REFUSALS:
        pass
    assert not out[BLOCK_BYTES:].any()
