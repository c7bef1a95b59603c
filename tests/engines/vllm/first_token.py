"""Time to the first token of a long prompt, by where its KV cache comes from; prints JSON.

``python -m tests.engines.vllm.first_token MODEL [ROUNDS]``, on a machine that does nothing else.
"""

from __future__ import annotations

import json
import random
import statistics
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from operator import truediv
from pathlib import Path

from tests.engines.vllm.conversations import user_turn
from tests.engines.vllm.engines import Engine, connector_options
from tests.support.agent_process import AgentProcess

PROMPT_TOKENS = 1_500
ROUNDS = 31
_COMPUTED_PROMPTS = 4


def first_s(engine: Engine, prompt: list[int]) -> float:
    """Seconds until the first token."""
    seconds: float = engine.ask("generate", prompts=[prompt], max_tokens=2)["first_s"][0]
    return seconds


def measure(model: Path, rounds: int, logs: Path) -> dict[str, float]:
    """Medians in milliseconds. The engines take turns, so that all have the same machine."""
    rng, times = random.Random(3), defaultdict(list)
    with ExitStack() as stack:
        udp, pcie = (
            stack.enter_context(AgentProcess("--capacity=1GiB", f"--link={link}")).control
            for link in ("udp", "pcie")
        )
        ways = {
            "own_cache": {},
            "udp": connector_options(udp),
            "udp_by_layer": connector_options(udp, by_layer=True),
            "pcie": connector_options(pcie, driver={"device_options": {"link": "pcie"}}),
        }
        engines = {
            name: stack.enter_context(Engine(model, logs / f"{name}.log", **options))
            for name, options in ways.items()
        }
        for _ in range(_COMPUTED_PROMPTS):
            prompt = user_turn(rng, PROMPT_TOKENS)
            times["computed"].append(first_s(engines["own_cache"], prompt))
        for name in ("udp", "pcie"):
            first_s(engines[name], prompt)
        for _ in range(rounds + 1):
            for name, engine in engines.items():
                if name != "own_cache":
                    engine.empty_cache()
                # The first request after a reset waits for a checksum of the weights.
                first_s(engine, prompt[:2])
                times[name].append(first_s(engine, prompt))
        figures = {name: engines[name].ask("figures") for name in [*ways][1:]}
    # The first round warms up.
    report = {f"{name}_ms": 1e3 * statistics.median(all_[1:]) for name, all_ in times.items()}
    for name, counted in figures.items():
        ratios = map(truediv, times[name][1:], times["own_cache"][1:])
        report[f"{name}_to_own_cache"] = statistics.median(ratios)
        nbytes = report[f"{name}_loaded_bytes"] = counted["kvlane_loaded_bytes"] / (rounds + 1)
        report[f"{name}_load_ms"] = 1e3 * nbytes / counted["kvlane_load_bytes_per_second"]
    return {name: round(value, 3) for name, value in report.items()}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        chosen = int(sys.argv[2]) if len(sys.argv) > 2 else ROUNDS
        print(json.dumps(measure(Path(sys.argv[1]), chosen, Path(folder))))
