"""Claims about vLLM on a GPU: kvlane beside no cache and vLLM's own offloading.

The engines run one after the other, because a real model leaves no room for a second one.
"""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from random import Random
from statistics import median
from typing import NamedTuple

from kvlane.errors import ConfigError
from kvlane_tools.bench.gains.claims import MEASURED, GainClaim, GainsInputs, not_run, verdict
from kvlane_tools.bench.gains.sessions import WORDS
from kvlane_tools.bench.peers.interface import PeerUnavailableError
from kvlane_tools.bench.peers.tiers import Tier, TierStarter
from kvlane_tools.bench.peers.vllm_server import Completion, EngineCommand, VllmServer
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.bench.workload import PCIE

_HIT = "GPU: a hit's first token within 1.25 times that of vLLM's offloading"
_MISSES = "GPU: traffic without hits loses at most 3 %"
_MOST_OF_OFFLOADING, _LEAST_OF_NO_CACHE = 1.25, 0.97
_NO_CACHE, _KVLANE, _OFFLOADING = "no cache", "kvlane", "vLLM's offloading"
_TIERS: dict[str, Callable[[TierStarter], Tier]] = {
    _NO_CACHE: lambda _: Tier(),
    _KVLANE: lambda starter: starter.kvlane(PCIE),
    _OFFLOADING: TierStarter.offloading,
}
_MISS_REQUESTS, _MISS_SHRINK, _ANSWER_TOKENS = 32, 4, 32
"""A prompt without a hit is a quarter as long as a stored one."""
_SAVE_S, _MOST_RESETS = 0.5, 60
_NAME_GPU = "import torch; print(torch.cuda.get_device_name())"


class SideFigures(NamedTuple):
    """The medians of one engine's rounds."""

    first_token_ms: float
    loaded_share: float
    tokens_per_s: float


def gpu_of(inputs: GainsInputs) -> str:
    """Return the name of the GPU that the engine's Python sees, or raise ``ConfigError``."""
    command = [str(inputs.python()), "-c", _NAME_GPU]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        said = done.stderr.strip().rpartition("\n")[2]
        raise ConfigError(
            f"{command[0]} sees no GPU ({said!r}); run this on a machine with one, and name a "
            f"Python with vLLM's build for it as engine_python"
        )
    return done.stdout.strip()


def gpu_claims(inputs: GainsInputs, gpu: str, rounds: int, progress: Progress) -> list[GainClaim]:
    """Measure each side that starts, and judge both claims."""
    length = f"--max-model-len={inputs.gpu_prompt_tokens + _ANSWER_TOKENS}"
    command = EngineCommand(inputs.python(), inputs.model, (length, *inputs.gpu_options), {})
    sides, failures = dict[str, SideFigures](), list[str]()
    for name, start_tier in _TIERS.items():
        progress(f"vLLM with {name}")
        try:
            with ExitStack() as undo:
                starter = TierStarter(command.python, inputs.gpu_store_bytes, 0, undo)
                server = VllmServer(command, start_tier(starter), undo)
                server.wait_until_ready()
                sides[name] = _measure(server, inputs.gpu_prompt_tokens, rounds)
        except (PeerUnavailableError, OSError, RuntimeError) as error:
            failures.append(f"{name} not run: {error}")
            progress(failures[-1])
    if not {_NO_CACHE, _KVLANE} <= sides.keys():
        return [not_run(claimed, "; ".join(failures)) for claimed in (_HIT, _MISSES)]
    engine = f"{inputs.model} on {gpu}, with a local agent"
    return [_hit(sides, inputs, engine, failures), _misses(sides, inputs)]


def _measure(server: VllmServer, prompt_tokens: int, rounds: int) -> SideFigures:
    """A first round of each kind is not counted: it compiles, and touches the store's memory."""
    random = Random(0)

    def new_prompt(tokens: int) -> list[int]:
        return random.choices(WORDS, k=tokens)

    def tokens_per_s() -> float:
        prompts = [new_prompt(prompt_tokens // _MISS_SHRINK) for _ in range(_MISS_REQUESTS)]
        seconds = _time_s(server, [Completion(each, _ANSWER_TOKENS) for each in prompts])
        return _MISS_REQUESTS * _ANSWER_TOKENS / seconds

    rates = [tokens_per_s() for _ in range(rounds + 1)][1:]
    hits = [_time_hit(server, new_prompt(prompt_tokens)) for _ in range(rounds + 1)][1:]
    times_ms, shares = zip(*hits, strict=True)
    return SideFigures(median(times_ms), median(shares), median(rates))


def _time_hit(server: VllmServer, prompt: list[int]) -> tuple[float, float]:
    """Return the milliseconds to the first token of a stored prompt, and its loaded share."""
    server.complete(request := [Completion(prompt, 1)])
    for _ in range(_MOST_RESETS):
        time.sleep(_SAVE_S)
        server.empty_own_cache()
        before, seconds, after = server.counts(), _time_s(server, request), server.counts()
        loaded = after.loaded_tokens - before.loaded_tokens
        if loaded + after.computed_tokens - before.computed_tokens >= len(prompt):
            return 1000 * seconds, loaded / len(prompt)
    raise RuntimeError("vLLM does not empty its own cache")


def _time_s(server: VllmServer, requests: Sequence[Completion]) -> float:
    began_s = time.perf_counter()
    server.complete(requests)
    return time.perf_counter() - began_s


def _hit(
    sides: Mapping[str, SideFigures], inputs: GainsInputs, engine: str, failures: Sequence[str]
) -> GainClaim:
    times = [
        f"{name} {each.first_token_ms:,.0f} ms ({100 * each.loaded_share:.0f} % loaded)"
        for name, each in sides.items()
    ]
    found, holds = "; ".join([", ".join(times), *failures]), verdict(is_decided=False)
    if (theirs := sides.get(_OFFLOADING)) and theirs.loaded_share:
        ratio = sides[_KVLANE].first_token_ms / theirs.first_token_ms
        found, holds = f"{ratio:.2f} times: {found}", verdict(ratio <= _MOST_OF_OFFLOADING)
    workload = f"{engine}; a stored prompt of {inputs.gpu_prompt_tokens:,} tokens"
    return GainClaim(_HIT, holds, found, MEASURED, workload)


def _misses(sides: Mapping[str, SideFigures], inputs: GainsInputs) -> GainClaim:
    ratio = sides[_KVLANE].tokens_per_s / sides[_NO_CACHE].tokens_per_s
    rates = ", ".join(f"{name} {each.tokens_per_s:,.0f}" for name, each in sides.items())
    workload = (
        f"the same; {_MISS_REQUESTS} new prompts of {inputs.gpu_prompt_tokens // _MISS_SHRINK:,} "
        f"tokens at once, with answers of {_ANSWER_TOKENS}"
    )
    found = f"{ratio:.2f} times: {rates} answer tokens a second"
    return GainClaim(_MISSES, verdict(ratio >= _LEAST_OF_NO_CACHE), found, MEASURED, workload)
