"""The paced engine of ``kvlane bench gains`` hits in its own cache, and notices wrong KV."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvlane_tools.bench.paced.pace import BLOCK_TOKENS, CACHE_TOKENS, Pace
from kvlane_tools.bench.paced.stamps import StampedText

SCALE = 32


def check_engine(folder: Path) -> None:
    # Importing the engine patches torch, which the other tests of a process must not see.
    from kvlane_tools.bench.paced.engine import PacedEngine, tokens_of

    engine = PacedEngine(folder, None, Pace(), SCALE, reasons=False)
    prompt = tokens_of([1, 2, 3], 100 * SCALE, SCALE)
    engine.fill_own_cache([prompt[:200]])
    engine.serve([request := engine.prepare(prompt, answer_tokens=3)])
    assert len(request.answer) == 3
    assert engine.worker.computed_tokens == 300 - 192 + 2

    for block in range(CACHE_TOKENS // SCALE // BLOCK_TOKENS):
        engine.worker.write([block], (5, 6), StampedText(prompt[::-1], 1))
    with pytest.raises(RuntimeError, match="an answer is wrong"):
        engine.serve([engine.prepare(prompt)])
    engine.close()


@pytest.mark.slow
def test_one_wrong_token_in_each_block_spoils_the_answer(tmp_path: Path) -> None:
    # An engine core changes its process: it joins a group of ranks, and freezes the heap.
    local = {"GLOO_SOCKET_IFNAME": "lo", "VLLM_HOST_IP": "127.0.0.1", "HF_HUB_OFFLINE": "1"}
    command = [sys.executable, "-m", "tests.engines.vllm.test_paced_engine", str(tmp_path)]
    done = subprocess.run(
        command, env=os.environ | local, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    check_engine(Path(sys.argv[1]))
