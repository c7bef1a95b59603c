"""A vLLM engine with blocks of 2 MiB, which loads the same prompts again and again."""

from __future__ import annotations

import importlib
import tempfile
import time
from pathlib import Path
from typing import Any

from kvlane_tools.bench.paced import pace

_PROMPTS, _PROMPT_TOKENS, _TOKEN_BYTES, _SCALE = 8, 2048, 64 << 10, 16
_MOST_TRIES = 50


class LoadingChild:
    """Call ``start`` first."""

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="kvlane-bench-")
        self._engine: Any = None

    def start(self, connector: dict[str, Any]) -> None:
        """Start the engine, and serve the prompts until the store has them."""
        pace.TOKEN_BYTES = _TOKEN_BYTES  # before the stand-in reads it
        module = importlib.import_module("kvlane_tools.bench.paced.engine")
        connector |= {"kv_role": "kv_both"}
        self._engine = module.PacedEngine(
            Path(self._folder.name), connector, pace.Pace(), _SCALE, reasons=False
        )
        self._prompts = [
            [*module.tokens_of([number << 32], _PROMPT_TOKENS, 1), 1] for number in range(_PROMPTS)
        ]
        for _ in range(_MOST_TRIES):
            if self._serve() == _PROMPTS * _PROMPT_TOKENS:
                return
            time.sleep(0.5)
        raise RuntimeError("the engine does not load its whole prompts")

    def load(self, times: int) -> tuple[int, float]:
        """Return the loaded bytes, and the seconds."""
        began_s = time.monotonic()
        return sum(self._serve() for _ in range(times)) * _TOKEN_BYTES, time.monotonic() - began_s

    def _serve(self) -> int:
        """Serve the prompts at once from an empty cache, and return the loaded tokens."""
        engine = self._engine
        engine.fill_own_cache([])
        before = engine.worker.computed_tokens
        engine.serve([*map(engine.prepare, self._prompts)])
        return sum(map(len, self._prompts)) - int(engine.worker.computed_tokens - before)

    def close(self) -> None:
        """End the engine, and delete its folder."""
        with self._folder:
            if self._engine:
                self._engine.close()


PEER = LoadingChild
