"""A vLLM engine that reports the cost of each request."""

from __future__ import annotations

import importlib
import time
from typing import Any


class VllmChild:
    """One engine; call ``start`` first."""

    def __init__(self) -> None:
        self._vllm, self._psutil = map(importlib.import_module, ("vllm", "psutil"))

    def start(self, **options: Any) -> None:
        """Load the model, and warm up with a prompt that no request shares."""
        self._engine = self._vllm.LLM(enforce_eager=True, seed=0, dtype="float32", **options)
        self.generate([99] * 40, 2, [])

    def generate(self, prompt: list[int], tokens: int, pids: list[int]) -> tuple[float, float, int]:
        """Return seconds, processor seconds with those of ``pids``, and the cached tokens."""
        own = self._psutil.Process()
        processes = [own, *own.children(recursive=True), *map(self._psutil.Process, pids)]
        sampling = self._vllm.SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True)
        before_s, began_s = _processor_s(processes), time.perf_counter()
        (output,) = self._engine.generate({"prompt_token_ids": prompt}, sampling, use_tqdm=False)
        spent_s = time.perf_counter() - began_s
        return spent_s, _processor_s(processes) - before_s, output.num_cached_tokens

    def close(self) -> None:
        """End the engine's own processes."""
        if hasattr(self, "_engine"):
            self._engine.llm_engine.engine_core.shutdown()


def _processor_s(processes: list[Any]) -> float:
    return float(sum(sum(process.cpu_times()[:2]) for process in processes))


PEER = VllmChild
