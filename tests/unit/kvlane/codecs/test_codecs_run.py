"""Every algorithm respects its buffers, alone and in a chain."""

from __future__ import annotations

import contextlib
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import numpy as np
import pytest

from kvlane.codecs.number_formats import CODES
from kvlane.codecs.run import inverse, run_steps, warm_up
from kvlane.codecs.steps import (
    ALGORITHMS,
    QUANTISE,
    Step,
)
from kvlane.errors import CodecError, ConfigError, OutputTooSmallError
from tests.support.offload.step_runs import compressible, output_of, step_of
from tests.support.repository import run_python


@pytest.mark.slow
@pytest.mark.parametrize("nbytes", [0, 2, 1002, 70_000])
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_an_exact_output_fits_and_a_smaller_one_is_refused(algorithm: str, nbytes: int) -> None:
    forth, data = [step_of(algorithm)], compressible(nbytes)
    coded = output_of(forth, data)
    restored = output_of(inverse(forth), coded, nbytes + 100)
    assert len(restored) == nbytes
    assert restored == data or forth[0].kind == QUANTISE
    for steps, source, result in ((forth, data, coded), (inverse(forth), coded, restored)):
        assert output_of(steps, source, len(result)) == result
        for room in (0, len(result) - 1) if result else ():
            with pytest.raises(OutputTooSmallError):
                output_of(steps, source, room)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_damaged_input_raises_only_codec_errors(algorithm: str) -> None:
    steps = [step_of(algorithm)]
    coded = output_of(steps, compressible(140))
    for damaged in (coded + b"?", *(coded[:end] for end in range(len(coded)))):
        with pytest.raises(CodecError) as caught:
            output_of(inverse(steps), damaged, 1 << 16)
        assert caught.type is not OutputTooSmallError
    for at, mask in product(range(len(coded)), (1, 3, 0xFF)):
        with contextlib.suppress(CodecError):
            output_of(inverse(steps), coded[:at] + bytes([coded[at] ^ mask]) + coded[at + 1 :], 140)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_source_and_output_may_overlap(algorithm: str) -> None:
    steps, memory = [step_of(algorithm)], np.frombuffer(compressible(2000), np.uint8).copy()
    warm_up(steps)
    expected = output_of(steps, memory[:1000].tobytes())
    assert memory[: run_steps(steps, memory[:1000], memory)].tobytes() == expected


def test_threads_run_chains_that_equal_their_single_steps() -> None:
    def check(names: tuple[str, ...]) -> None:
        steps = [step_of(name) for name in names]
        results = [np.random.default_rng(1).normal(size=20_000).astype("f2").tobytes()]
        for step in steps:
            results.append(output_of([step], results[-1]))
        assert output_of(steps, results[0]) == results[-1]
        restored = output_of(inverse(steps[:1]), results[1])
        assert output_of(inverse(steps), results[-1], len(restored)) == restored

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(check, product(CODES, ALGORITHMS[2:5], ALGORITHMS[:2], ALGORITHMS[5:7])))


def test_wrong_buffers_are_refused() -> None:
    good = np.zeros(64, np.uint8)
    for wrong in (good[::-1], good.view("u2"), good.reshape(8, 8)):
        for buffers in ((wrong, good), (good, wrong), (good, np.frombuffer(bytes(99), np.uint8))):
            with pytest.raises(ConfigError, match="wrong form"):
                run_steps([Step("lz4")], *buffers)


def test_no_steps_copy_and_a_digest_has_no_inverse() -> None:
    assert output_of([], b"abc") == b"abc"
    with pytest.raises(ConfigError, match="digest_only"):
        inverse([Step("sha256", digest_only=True)])


@pytest.mark.slow
def test_the_import_loads_no_library(tmp_path: Path) -> None:
    done = run_python(["-c", "import sys, kvlane.codecs.run; print(*sys.modules)"], cwd=tmp_path)
    names = {"numpy", "numba", "cryptography", "zstandard", "lz4", "deflate", "google_crc32c"}
    assert names & set(done.stdout.split()) == {"numpy"}
