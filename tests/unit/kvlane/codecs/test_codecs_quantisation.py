"""Quantisation keeps its format and error bounds, and gives the same bytes everywhere."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
import pytest

from kvlane.codecs import plain_passes, quantisation
from kvlane.codecs.number_formats import CODES
from kvlane.codecs.run import output_bound
from kvlane.codecs.steps import (
    DTYPES,
    Step,
)
from kvlane.errors import CodecError
from tests.support.offload.step_runs import output_of
from tests.support.repository import ROOT, run_python

FP8 = {"fp8-e4m3": ml_dtypes.float8_e4m3fn, "fp8-e5m2": ml_dtypes.float8_e5m2}
EVERY = np.arange(1 << 16, dtype=np.uint16)
SHUFFLED = np.random.default_rng(1).permutation(EVERY)
SHAPES = [{option: n} for option in ("group", "channels") for n in (1, 7, 32, 81, 128)]
pytestmark = pytest.mark.filterwarnings("ignore:.*encountered in cast")
every_format = pytest.mark.parametrize(("algorithm", "dtype"), list(product(CODES, DTYPES)))


def there_and_back(step: Step, elements: Any) -> tuple[bytes, bytes]:
    coded = output_of([step], elements.tobytes())
    assert len(coded) == output_bound([step], elements.nbytes)
    return coded, output_of([Step(step.algorithm, undo=True)], coded)


@pytest.mark.parametrize(("algorithm", "dtype"), list(product(FP8, DTYPES)))
def test_fp8_equals_ml_dtypes_for_every_input(algorithm: str, dtype: str) -> None:
    for elements in (EVERY, SHUFFLED):
        coded, back = there_and_back(Step(algorithm, dtype=dtype, group=0), elements)
        expected = elements.view(dtype).astype(FP8[algorithm])
        assert coded[16:] == expected.tobytes()
        assert back == expected.astype("f4").astype(dtype).tobytes()


@pytest.mark.parametrize(("algorithm", "dtype"), list(product(FP8, DTYPES)))
def test_scaled_fp8_equals_ml_dtypes(algorithm: str, dtype: str) -> None:
    rows = (np.random.default_rng(2).normal(size=(500, 128)) ** 3).astype(dtype)
    peaks = np.abs(rows).max(axis=1, keepdims=True)
    scales = 2 ** np.ceil(np.log2(peaks.astype("f8") / CODES[algorithm].largest))
    expected = (rows / scales).astype(FP8[algorithm]).tobytes() + peaks.tobytes()
    assert there_and_back(Step(algorithm, dtype=dtype), rows)[0][16:] == expected


@pytest.mark.slow
@every_format
@pytest.mark.parametrize("option", ["group", "channels"])
def test_documented_error_bounds(algorithm: str, dtype: str, option: str) -> None:
    rng = np.random.default_rng(3)
    tops = EVERY[: np.array(np.inf, dtype).view("u2")].view(dtype).astype("f8")[::-7, None]
    rows = np.hstack([tops, tops * rng.uniform(-1, 1, (len(tops), 31)) ** 3]).astype(dtype)
    rows, peaks = (rows, tops) if option == "group" else (rows.T, tops.T)
    _, back = there_and_back(Step(algorithm, dtype=dtype, **{option: rows.shape[1]}), rows)
    exact, peaks = rows.astype("f8"), np.maximum(peaks, 2.0**-90)
    rounding = peaks / 2**8 if dtype == "bfloat16" else peaks / 2**11 + 2.0**-25
    allowed = {
        "fp8-e4m3": np.maximum(abs(exact) / 16, peaks / 2**17),
        "fp8-e5m2": np.maximum(abs(exact) / 8, peaks / 2**31),
        "int8": peaks / 254 + rounding,
        "int4": peaks / 14 + rounding,
    }[algorithm]
    assert (abs(np.frombuffer(back, dtype).reshape(rows.shape) - exact) <= allowed).all()


@every_format
def test_special_values_leave_their_neighbours_alone(algorithm: str, dtype: str) -> None:
    elements = np.array([np.nan, np.inf, -np.inf, 3, 0, -0.0, 0, 0, np.nan], dtype)
    _, data = there_and_back(Step(algorithm, dtype=dtype, group=4), elements)
    back, infinity = (
        np.frombuffer(data, dtype).astype("f4"),
        np.inf if "e5" in algorithm else np.nan,
    )
    np.testing.assert_array_equal(back, [np.nan, infinity, -infinity, 3, 0, 0, 0, 0, np.nan])
    assert np.signbit(back[5]) == (algorithm in FP8)


@pytest.mark.slow
@every_format
def test_one_pass_over_groups_writes_what_two_passes_do(
    algorithm: str, dtype: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def outputs() -> Iterator[bytes]:
        for group, count in product((1, 15, 33, 128, 4097, 1 << 24), (0, 1, 257, 4096, 8195)):
            step, source = Step(algorithm, dtype=dtype, group=group), SHUFFLED[:count].view("u1")
            guarded = np.full(quantisation.bound(step, len(source)) + 130, 0xA5, np.uint8)
            quantisation.apply(step, source, guarded[65:-65])
            yield guarded.tobytes()

    fused = list(outputs())
    monkeypatch.setattr(quantisation, "_compiled", lambda: None)
    monkeypatch.setattr(quantisation, "_runner", lambda: plain_passes.run_pass)
    assert fused == list(outputs())


def test_the_documented_format() -> None:
    elements = np.array([7, -1, 2.5, -14, 3], "f2")
    coded, _ = there_and_back(Step("int4", dtype="float16", group=3), elements)
    assert coded == bytes.fromhex("510a0101 03000000 0500000000000000 f702 29 0047 004b")
    with pytest.raises(CodecError, match="same algorithm"):
        output_of([Step("int8", undo=True)], coded)
    with pytest.raises(CodecError, match="even length"):
        output_of([Step("int8")], b"odd")


def digest_of_many_tensors() -> str:
    """Convert tensors of all formats and many shapes, and restore arbitrary codes and peaks."""
    digest, rng = hashlib.sha256(), np.random.default_rng(4)
    for algorithm, dtype in product(CODES, DTYPES):
        usual = rng.normal(size=1001).astype(dtype)
        small = product(SHAPES, (usual[:0], usual[:1], usual[:96], usual, SHUFFLED[:999]))
        for shape, elements in (*small, ({}, EVERY), ({}, SHUFFLED), ({"channels": 8192}, EVERY)):
            coded, back = there_and_back(Step(algorithm, dtype=dtype, **shape), elements)
            arbitrary = coded[:16] + rng.bytes(len(coded) - 16)
            digest.update(coded + back + output_of([Step(algorithm, undo=True)], arbitrary))
    return digest.hexdigest()


@pytest.mark.slow
@pytest.mark.parametrize(
    "env",
    [
        {"NUMBA_DISABLE_JIT": "1"},
        {"NUMBA_DISABLE_JIT": "0", "NUMBA_CPU_NAME": "generic", "NUMBA_CPU_FEATURES": ""},
    ],
    ids=["plain", "oldest processor"],
)
def test_bytes_are_equal_everywhere(env: dict[str, str], tmp_path: Path) -> None:
    program = f"import runpy; print(runpy.run_path({__file__!r})['digest_of_many_tensors']())"
    done = run_python(["-c", program], cwd=ROOT, env={**env, "KVLANE_CACHE_DIR": str(tmp_path)})
    assert done.stdout.strip() == digest_of_many_tensors(), done.stderr
