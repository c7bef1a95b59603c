"""The steps fast and strong keep a block near its original, in any layout, at their size."""

import itertools
from types import SimpleNamespace

import numpy as np
import pytest

from dpu_agent.offload.calibration.coding import BlockCoder
from dpu_agent.offload.calibration.symbols import decode_symbols, encode_symbols, steps_of
from kvlane.codecs.cache_layout import AXES, ROW_AXES, CacheLayout, rotation_of
from kvlane.codecs.steps import CALIBRATED, nominal_bits, parse_pipeline
from kvlane.errors import ConfigError
from tests.support.offload.codec_tables import (
    BLOCK_BYTES,
    HEADS,
    TOKENS,
    as_bytes,
    as_floats,
    error_of,
    layout_of,
    states,
    tables_of,
)


def trip(step, block, position=160, quality=5, layout=None, dtype="bfloat16", tables=None):
    """The decoded block, and the bits of an element."""
    coder = BlockCoder(tables or tables_of(), step, layout or layout_of(), dtype)
    coded = coder.encode(block.ravel(), position, quality)
    coder.decode(np.frombuffer(coded, np.uint8), position, out := np.empty(block.size, np.uint8))
    return out.reshape(block.shape), 16 * len(coded) / block.size


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.parametrize("adjacent", [False, True])
@pytest.mark.parametrize("step", CALIBRATED)
def test_a_step_has_its_nominal_size_and_a_small_error(step, adjacent, dtype):
    block = as_bytes(states(1, TOKENS, 100_000, adjacent=adjacent), dtype)
    decoded, bits = trip(step, block, 100_000, dtype=dtype, tables=tables_of(adjacent=adjacent))
    assert bits == pytest.approx(nominal_bits(step), abs=0.4)
    assert np.std(as_floats(decoded, dtype) - as_floats(block, dtype)) < 0.2


@pytest.mark.slow
def test_prediction_saves_bits_without_a_larger_error():
    block = as_bytes(states(2, TOKENS, 160))
    (fast, fast_bits), (strong, strong_bits) = trip("fast", block, quality=3), trip("strong", block)
    assert strong_bits < fast_bits - 0.5
    assert error_of(strong, block) < error_of(fast, block)


@pytest.mark.slow
@pytest.mark.parametrize("step", CALIBRATED)
def test_two_levels_of_quality_halve_the_error_for_a_bit(step):
    block = as_bytes(states(3, TOKENS, 160))
    # The rule holds for steps well below the spread; coarser ones round components to zero.
    (usual, bits), (fine, more_bits) = (trip(step, block, quality=each) for each in (7, 9))
    assert error_of(fine, block) / error_of(usual, block) == pytest.approx(0.5, abs=0.05)
    assert more_bits - bits == pytest.approx(1, abs=0.15)


@pytest.mark.slow
def test_a_wrong_position_costs_bytes_and_no_accuracy():
    block = as_bytes(states(4, TOKENS, 160))
    (right, bits), (wrong, more_bits) = trip("strong", block), trip("strong", block, 5000)
    assert more_bits > bits + 0.5
    assert error_of(wrong, block) < 1.5 * error_of(right, block)


@pytest.mark.slow
def test_first_and_important_tokens_get_finer_steps():
    rows = states(5, TOKENS)
    rows[8, 0, -1, -1, -1] += 50  # the made-up model's errors matter by this channel
    block = as_bytes(rows)
    decoded, _ = trip("fast", block, 0)
    errors = [error_of(*pair) for pair in zip(decoded, block, strict=True)]
    assert max(*errors[:4], errors[8]) < np.median(errors) / 3


@pytest.mark.slow
@pytest.mark.parametrize("axes", [*itertools.permutations(AXES)][::17])
def test_each_order_of_axes_gives_the_same_numbers(axes):
    rows, order = states(6, TOKENS, 160), [ROW_AXES.split().index(axis) for axis in axes]
    usual, bits = trip("fast", as_bytes(rows))
    turned, same_bits = trip(
        "fast", as_bytes(rows.transpose(order)), layout=layout_of(" ".join(axes))
    )
    wanted = as_floats(usual).reshape(rows.shape).transpose(order)
    assert (as_floats(turned).ravel().tolist(), same_bits) == (wanted.ravel().tolist(), bits)


@pytest.mark.slow
def test_the_fast_step_codes_a_share_of_the_heads_by_their_own_tables():
    block = as_bytes(states(7, TOKENS, 160)[:, :, :, HEADS - 2 :])
    own = trip("fast", block, layout=layout_of(heads=2, first_head=HEADS - 2))[1]
    assert own < trip("fast", block, layout=layout_of(heads=2))[1] - 0.3


@pytest.mark.slow
@pytest.mark.parametrize("number", [np.nan, np.inf, -3e38])
@pytest.mark.parametrize("step", CALIBRATED)
def test_a_number_out_of_range_leaves_the_block_uncoded(step, number):
    (rows := states(8, TOKENS))[5, 2, 1, 1, 1] = number
    coder = BlockCoder(tables_of(), step, layout_of(), "bfloat16")
    assert coder.encode(as_bytes(rows).ravel(), 0, 5) is None


@pytest.mark.slow
def test_unaligned_and_read_only_blocks_are_coded_alike():
    block, odd = as_bytes(states(9, TOKENS)).ravel(), np.zeros(BLOCK_BYTES + 1, np.uint8)[1:]
    coder = BlockCoder(tables_of(), "fast", layout_of(), "bfloat16")
    coded = coder.encode(np.frombuffer(block.tobytes(), np.uint8), 0, 5)
    coder.decode(np.frombuffer(coded, np.uint8), 0, odd)
    assert np.array_equal(odd, trip("fast", block, 0)[0])


@pytest.mark.parametrize("seed", range(4))
def test_symbols_of_any_size_return_exactly(seed):
    rng = np.random.default_rng(seed)
    spreads, order = np.sort(rng.lognormal(0, 3, 400)).astype("f4"), rng.permutation(400)
    symbols = np.rint(rng.standard_cauchy((7, 400)).clip(-1e3, 1e3) ** 2 * 16 - 3).astype("f4")
    levels, found = rng.integers(-128, 128, 7).astype("i1"), np.empty_like(symbols)
    coded = np.frombuffer(encode_symbols(symbols, levels, order, spreads), np.uint8)
    assert np.allclose(decode_symbols(coded, order, spreads, found), 2 ** (levels / 4))
    assert np.array_equal(found, symbols)
    assert steps_of(np.array([-4, 0, 4], "i1")).tolist() == [0.5, 1, 2]


@pytest.mark.parametrize("at", range(15))
@pytest.mark.parametrize("number", [-1, 1 << 40, 7])
def test_a_layout_with_overlaps_gaps_or_absurd_numbers_is_refused(at, number):
    (numbers := [*layout_of("layer kv head element token").numbers])[at] = number
    if (at, number) not in ((0, 7), (4, 7)):  # the outermost size and the first head are free
        with pytest.raises(ConfigError, match="layout"):
            CacheLayout.of_numbers(numbers)


def test_a_rotation_is_written_alike_with_and_without_its_defaults():
    told = {"rope_theta": 10000}, {"rope_theta": 1e4, "rope_type": "default", "type": "default"}
    assert {rotation_of(SimpleNamespace(rope_parameters=each)) for each in told} == {
        '{"rope_theta": 10000.0}'
    }


def test_a_pipeline_names_a_quality_unless_it_is_the_usual_one():
    assert parse_pipeline("crc32c, Strong:7") == {"quantise": "strong:7", "checksum": "crc32c"}
    assert parse_pipeline("fast:5") == {"quantise": "fast"}
    for text in ("fast:0", "fast:10", "fast:", "fast:x", "int8:5", "fast,int8"):
        with pytest.raises(ConfigError):
            parse_pipeline(text)
