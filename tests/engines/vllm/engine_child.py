"""A vLLM engine that is told what to do by lines of JSON, one answer a line.

``python -m tests.engines.vllm.engine_child OPTIONS``, where OPTIONS is a JSON object of arguments
of ``vllm.LLM``; ``async_scheduling`` holds also on a processor, where vLLM switches it off.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
import time
from functools import partial
from typing import Any

from vllm import LLM, SamplingParams, TokensPrompt
from vllm.platforms.cpu import CpuPlatform


def force_async_scheduling() -> None:
    """Have vLLM schedule ahead, which it leaves out on processors as it saves nothing there."""
    original = CpuPlatform.check_and_update_config.__func__

    def check(cls: Any, config: Any) -> None:
        original(cls, config)
        config.scheduler_config.async_scheduling = True

    CpuPlatform.check_and_update_config = classmethod(check)


def run_in_one_process() -> None:
    """Save the starts of two processes."""
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"


class WorkerCalls:
    """Methods that vLLM adds to its workers."""

    def scale_norms(self, factor: float) -> None:
        """Change a few weights in place, as training does."""
        for name, parameter in self.get_model().named_parameters():
            if name.endswith("input_layernorm.weight"):
                parameter.data.mul_(factor)

    def least_bytes(self, tokens: int, pads_states: bool) -> int:
        """The bytes of keys, values and states that a model needs after so many tokens."""
        total = 0
        for spec in self.get_kv_cache_spec().values():
            if hasattr(spec, "shapes"):
                total += spec.page_size_bytes if pads_states else spec.state_content_size_bytes
            else:
                kept = min(tokens, spec.sliding_window - 1) if spec.sliding_window else tokens
                total += kept * 2 * spec.num_kv_heads * spec.head_size * spec.dtype.itemsize
        return total


class Driver:
    """Runs requests step by step, to see when each token comes."""

    def __init__(self, engine: LLM) -> None:
        self._engine = engine.llm_engine
        self._names = itertools.count()

    def generate(
        self, prompts: list[list[int]], max_tokens: int, session_id: Any = None, **params: Any
    ) -> dict[str, Any]:
        """Greedy text for prompts that come all at once, and how long they had to wait."""
        sampling = SamplingParams(temperature=0, max_tokens=max_tokens, ignore_eos=True)
        sampling.extra_args = {"kv_transfer_params": params} if params else None
        names = [str(next(self._names)) for _ in prompts]
        begun = time.monotonic()
        for name, prompt in zip(names, prompts, strict=True):
            self._engine.add_request(
                name, TokensPrompt(prompt_token_ids=prompt), sampling, session_id=session_id
            )
        latest: dict[str, Any] = {}
        first_s: dict[str, float] = {}
        while self._engine.has_unfinished_requests():
            for output in self._engine.step():
                first_s.setdefault(output.request_id, time.monotonic() - begun)
                latest[output.request_id] = output
        return {
            "tokens": [list(latest[name].outputs[0].token_ids) for name in names],
            "finish": [latest[name].outputs[0].finish_reason for name in names],
            "cached": [latest[name].num_cached_tokens for name in names],
            "first_s": [first_s[name] for name in names],
        }


def worker_of(engine: LLM) -> Any:
    """The worker of an engine in this process, as a trainer reaches it."""
    return engine.llm_engine.model_executor.driver_worker


def least_lead(engine: LLM, prompt: list[int], max_tokens: int) -> float:
    """The least lead of a greedy token over the next best, in log probability."""
    sampling = SamplingParams(temperature=0, max_tokens=max_tokens, ignore_eos=True, logprobs=2)
    (result,) = engine.generate(TokensPrompt(prompt_token_ids=prompt), sampling, use_tqdm=False)
    steps = [sorted(each.logprob for each in step.values()) for step in result.outputs[0].logprobs]
    return min(step[-1] - step[-2] for step in steps)


def figures(engine: LLM) -> dict[str, float]:
    """The counters of connector and scheduler that tests look at."""
    return {
        metric.name.removeprefix("vllm:"): metric.value
        for metric in engine.get_metrics()
        if hasattr(metric, "value") and ("kvlane" in metric.name or "preempt" in metric.name)
    }


def main() -> None:
    """Answer until standard input ends."""
    # vLLM logs to standard output; answers go where it pointed before.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    options = json.loads(sys.argv[1])
    if options.pop("async_scheduling", False):
        force_async_scheduling()
    if options.pop("one_process", False):
        run_in_one_process()
    options.setdefault("dtype", "float32")
    options["worker_extension_cls"] = "tests.engines.vllm.engine_child.WorkerCalls"
    engine = LLM(enforce_eager=True, disable_log_stats=False, seed=0, **options)
    commands = {
        "generate": Driver(engine).generate,
        "reset": engine.reset_prefix_cache,
        "least_lead": partial(least_lead, engine),
        "block_tokens": lambda: engine.llm_engine.vllm_config.cache_config.block_size,
        "least_bytes": lambda **told: engine.collective_rpc("least_bytes", kwargs=told)[0],
        "scale_norms": lambda **told: engine.collective_rpc("scale_norms", kwargs=told),
        "scale_norms_unseen": lambda **told: worker_of(engine).scale_norms(**told),
        "sleep": lambda: [engine.sleep(level=1), engine.wake_up()],
        "figures": lambda: figures(engine),
        "ready": lambda: engine.llm_engine.vllm_config.scheduler_config.async_scheduling,
    }
    for line in sys.stdin:
        name, arguments = json.loads(line)
        answers.write(json.dumps(commands[name](**arguments)) + "\n")
        answers.flush()
    engine.llm_engine.engine_core.shutdown()


if __name__ == "__main__":
    main()
