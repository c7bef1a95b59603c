"""Frames pass between us and the standard tools, and never outgrow their buffer."""

from __future__ import annotations

import hashlib
import shutil
import subprocess

import numpy as np
import pytest

from kvlane.codecs.run import inverse, output_bound
from kvlane.codecs.steps import (
    Step,
)
from kvlane.errors import OutputTooSmallError
from tests.support.offload.step_runs import compressible, output_of
from tests.support.requirements import lacking

TOOLS = {"zstd": "zstd", "lz4": "lz4", "deflate": "gzip"}
pytestmark = pytest.mark.parametrize("algorithm", TOOLS)


def by_tool(algorithm: str, option: str, data: bytes) -> bytes:
    if not shutil.which(tool := TOOLS[algorithm]):
        lacking(f"{tool} is not installed; it is in Debian's package {tool}")
    return subprocess.run([tool, "-c", option], input=data, capture_output=True, check=True).stdout


@pytest.mark.slow
@pytest.mark.parametrize("nbytes", [0, 1, 140_000])
@pytest.mark.parametrize("level", [1, 6])
def test_tools_read_our_frames_and_we_read_theirs(algorithm: str, nbytes: int, level: int) -> None:
    data, steps = compressible(nbytes), [Step(algorithm, level=level)]
    ours, theirs = output_of(steps, data), by_tool(algorithm, f"-{level}", data)
    assert by_tool(algorithm, "-d", ours) == data
    assert output_of(inverse(steps), theirs, nbytes) == data
    assert output_of(inverse(steps), theirs + ours, 2 * nbytes) == 2 * data
    if nbytes:
        with pytest.raises(OutputTooSmallError):
            output_of(inverse(steps), theirs, nbytes - 1)


def test_a_higher_level_compresses_more(algorithm: str) -> None:
    low, high = (output_of([Step(algorithm, level=n)], compressible(20_000)) for n in (1, 12))
    assert len(high) < len(low) < 20_000


@pytest.mark.parametrize("nbytes", [1, 255, 5001, 65_536, 65_537, 1 << 20])
def test_noise_fits_the_bound(algorithm: str, nbytes: int) -> None:
    assert len(output_of([Step(algorithm)], np.random.default_rng(1).bytes(nbytes))) > nbytes


def test_an_intermediate_result_grows_up_to_the_limit(algorithm: str) -> None:
    data = bytes(1 << 20)
    frame = output_of([Step(algorithm)], data)
    steps = [Step(algorithm, undo=True), Step("sha256", digest_only=True)]
    assert output_bound(steps[:1], len(frame)) is None
    assert output_of(steps, frame, limit_bytes=len(data)) == hashlib.sha256(data).digest()
    with pytest.raises(OutputTooSmallError, match="limit"):
        output_of(steps, frame, limit_bytes=len(data) - 1)
