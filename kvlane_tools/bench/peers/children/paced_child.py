"""A paced vLLM engine. Its callers speak of a real model's tokens and seconds."""

from __future__ import annotations

import importlib
import math
import tempfile
from pathlib import Path
from typing import Any

from kvlane_tools.bench.paced.pace import BLOCK_TOKENS, TOKEN_BYTES, Pace

_REST_S = 0.1
_CHATS, _TURNS, _QUESTION_TOKENS, _REASONING_TOKENS, _ANSWER_TOKENS = 4, 3, 100, 400, 50
_Prompt = tuple[list[int], int]


class PacedChild:
    """One engine at a time; call ``start`` first."""

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="kvlane-bench-")
        self._engine: Any = None

    def start(self, connector: Any, pace: list[float], scale: int, reasons: bool) -> None:
        """Replace the engine by one whose connector has learned nothing."""
        self._module = importlib.import_module("kvlane_tools.bench.paced.engine")
        self._stop()
        self._scale, folder = scale, Path(self._folder.name)
        self._engine = self._module.PacedEngine(
            folder, connector, Pace(*pace), scale, reasons=reasons
        )

    def store(self, prompts: list[_Prompt]) -> None:
        """Serve prompts one by one, so that the store has them."""
        for prompt in prompts:
            self._engine.serve([self._engine.prepare([*self._tokens(prompt), 1])])
        self._rest()

    def serve(
        self,
        arrivals: list[tuple[float, _Prompt]],
        earlier: list[_Prompt],
        limit_s: float = math.inf,
        most_late: int = 0,
    ) -> tuple[list[float], int]:
        """Return the time to each first token, and the computed tokens."""
        engine, scale = self._engine, self._scale
        engine.fill_own_cache([*map(self._tokens, earlier)])
        requests = [engine.prepare(self._tokens(each), due_s / scale) for due_s, each in arrivals]
        before = engine.worker.computed_tokens
        engine.serve(requests, limit_s / scale, most_late)
        self._rest()
        computed_tokens = scale * (engine.worker.computed_tokens - before)
        return [scale * each.first_token_s for each in requests], computed_tokens

    def chat(self) -> int:
        """Serve chats whose prompts drop the reasoning. Return the bytes of the prompts' blocks."""
        texts: list[list[int]] = [[] for _ in range(_CHATS)]
        for turn in range(_TURNS):
            prompts = [
                text + self._tokens(([(turn * _CHATS + chat) << 32], _QUESTION_TOKENS))
                for chat, text in enumerate(texts)
            ]
            answer_tokens = _REASONING_TOKENS + _ANSWER_TOKENS
            requests = [self._engine.prepare(prompt, 0, answer_tokens) for prompt in prompts]
            self._engine.serve(requests)
            pairs = zip(prompts, requests, strict=True)
            texts = [prompt + each.answer[_REASONING_TOKENS:] for prompt, each in pairs]
        self._rest()
        return sum(len(each) // BLOCK_TOKENS for each in prompts) * BLOCK_TOKENS * TOKEN_BYTES

    def _tokens(self, prompt: _Prompt) -> list[int]:
        return [*self._module.tokens_of(*prompt, self._scale)]

    def _rest(self) -> None:
        while not self._module.is_link_quiet(_REST_S):
            pass

    def _stop(self) -> None:
        if self._engine:
            engine, self._engine = self._engine, None
            engine.close()

    def close(self) -> None:
        """End the engine, and delete its folder."""
        with self._folder:
            self._stop()


PEER = PacedChild
