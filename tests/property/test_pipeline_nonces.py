"""No history of threads, crashes, copies and rotations uses a key with one nonce twice."""

from __future__ import annotations

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock, patch

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dpu_agent.offload import key_ciphers
from tests.support.offload.pipelines import KeyPlace, encoded

EVENTS = ("crash", "share", "copy", "rotate a", "rotate-master", "destroy")
ZEROS = np.zeros(16, np.uint8)
"""Their ciphertext is the key stream, which repeats if key and nonce do."""


def repeats(history: list[tuple[str, int]]) -> int:
    """Let all agents encrypt in threads around each event; count the repeated key streams."""
    with TemporaryDirectory() as folder, ThreadPoolExecutor(4) as threads:
        (home := Path(folder, "first")).mkdir()
        agents = [(place := KeyPlace(home), place.start())]
        frames = [encoded(agents[0][1], ZEROS)]
        for number, (event, which) in enumerate(history):
            work = [threads.submit(encoded, each, ZEROS) for _, each in agents * 8]
            place, _ = agents[which % len(agents)]
            if event == "crash":  # as after kill -9, the pipeline gets no chance to save anything
                del agents[which % len(agents)]
            elif event == "copy":
                copy, drafts = Path(folder, str(number)), shutil.ignore_patterns(".*")
                place = KeyPlace(shutil.copytree(place.master.parent, copy, ignore=drafts))
            if event in EVENTS[:3]:
                agents.append((place, place.start()))
            elif event == "destroy":
                place.destroy("a")
            else:
                place.run(*event.split())
            frames += [each.result() for each in work] + [encoded(p, ZEROS) for _, p in agents]
    return len(frames) - len({frame[-32:-16].tobytes() for frame in frames})


@pytest.mark.hard
@pytest.mark.slow
@settings(max_examples=15, deadline=None)
@given(
    st.lists(st.tuples(st.sampled_from(EVENTS), st.integers(0, 7)), max_size=8),
    st.sampled_from([100, key_ciphers.WORKING_KEY_LIMIT_BYTES]),
)
def test_no_key_stream_repeats(history: list[tuple[str, int]], limit_bytes: int) -> None:
    with patch.object(key_ciphers, "WORKING_KEY_LIMIT_BYTES", limit_bytes):
        assert repeats(history) == 0


def test_control_a_fixed_salt_repeats() -> None:
    with patch.object(key_ciphers, "secrets", Mock(token_bytes=bytes)):
        assert all(repeats([(event, 0)]) for event in EVENTS[:3])


def test_a_working_key_is_replaced_at_its_limit(tmp_path: Path) -> None:
    pipeline = KeyPlace(tmp_path).start()
    with patch.object(key_ciphers, "WORKING_KEY_LIMIT_BYTES", 8192):
        assert len({encoded(pipeline)[40:64].tobytes() for _ in range(6)}) == 3
