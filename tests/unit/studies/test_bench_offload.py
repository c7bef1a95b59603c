"""The offload benchmark runs every step, and each reference does the step's work."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from kvlane.codecs.run import run_steps
from kvlane.codecs.steps import ALGORITHMS, Step
from kvlane_tools.bench.peers.interface import PeerFailedError
from tests.studies.steps import offload
from tests.studies.steps.kv_blocks import kv_block
from tests.studies.steps.offload_references import OPENSSL, direct_call, openssl_gbps


@pytest.mark.slow
def test_all_targets_are_reported_even_without_openssl(monkeypatch: pytest.MonkeyPatch) -> None:
    def absent(*_: object) -> float:
        raise PeerFailedError(OPENSSL, "install it")

    monkeypatch.setattr(offload, "openssl_gbps", absent)
    report = offload.run(1, lambda _: None, offload.OffloadSize(4096, 2, 4, seconds=0.001))
    assert list(report.missing) == [OPENSSL]
    targets = Counter(row.target for row in report.results if row.target)
    assert targets == {0.9: 2, 0.85: 16, 0.25: 6, 0.1: 4}
    through_agent = [row.target for row in report.results if row.name.endswith("-pcie")]
    assert through_agent == [None] * 2 * len(ALGORITHMS)
    assert {row.better.value for row in report.results if "host-cpu" in row.name} == {"lower"}


@pytest.mark.parametrize("algorithm", ["zstd", "lz4", "deflate"])
def test_a_library_restores_the_block(algorithm: str) -> None:
    block, step, (frame, out) = kv_block(4096, 1), Step(algorithm), np.zeros((2, 8192), np.uint8)
    frame = frame[: run_steps([step], block, frame)]
    assert direct_call(replace(step, undo=True), frame, block, out).call() == block.tobytes()


def test_the_rate_of_openssl_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    step, program = Step("aes-256-gcm", key=bytes(32)), tmp_path / "openssl"
    with pytest.raises(PeerFailedError, match="no openssl"):
        openssl_gbps(step, 64)
    program.write_text("#!/bin/sh\necho +H:64\necho +F:25:AES-256-GCM:2500000000.00\n")
    program.chmod(0o700)
    assert openssl_gbps(step, 64) == 2.5
