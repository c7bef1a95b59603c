"""Claims about an engine: real vLLM on the processor, with and without a tier."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from random import Random
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane.trace import Request
from kvlane_tools.bench.gains.claims import MEASURED, GainClaim, GainsInputs, not_run, verdict
from kvlane_tools.bench.peers.child import Child
from kvlane_tools.bench.peers.interface import PeerUnavailableError
from kvlane_tools.bench.rounds import Progress

_SPEED, _REPEATED = "4.8 times the tokens a second", "30 to 50 % of compute is repeated work"
_ENERGY = "19 % of the energy"
_MODULE = "kvlane_tools.bench.peers.children.vllm_child"
_BLOCK_TOKENS, _SHRINK = 32, 16
"""A trace's block of 512 tokens becomes vLLM's least one, and answers shrink alike."""
_LONGEST_BLOCKS, _OWN_BLOCKS, _LONGEST_ANSWER_TOKENS = 48, 56, 64
VLLM_ENVIRONMENT = {"VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_NO_USAGE_STATS": "1"}
# Threads that spin for each other would count as work.
VLLM_ENVIRONMENT |= {"VLLM_CPU_OMP_THREADS_BIND": "nobind", "OMP_NUM_THREADS": "1"}
VLLM_ENVIRONMENT |= {"VLLM_HOST_IP": "127.0.0.1"}
_PATIENCE_S = 1800.0
"""A first start loads the model and compiles kernels."""
_ALONE, _KVLANE, _FILES = "no tier", "kvlane", "vLLM's file tier"


def whole_conversations(requests: Sequence[Request], count: int) -> list[Request]:
    """Choose the first conversations that fit the engine, up to ``count`` requests, in order.

    Prompts of one conversation have equal first two blocks; the first is a system prompt.
    """
    turns: dict[tuple[int, ...], list[Request]] = {}
    for request in requests:
        turns.setdefault(request.block_ids[:2], []).append(request)
    chosen: list[Request] = []
    for each in turns.values():
        fits = all(0 < len(turn.block_ids) <= _LONGEST_BLOCKS for turn in each)
        if fits and len(chosen) + len(each) <= count:
            chosen += each
    return sorted(chosen, key=lambda request: request.timestamp_ms)


def _connectors(agent: str, files: str) -> dict[str, Any]:
    ours = {"kv_connector": "KvlaneConnector", "kv_connector_extra_config": {"target": agent}}
    ours["kv_connector_module_path"] = "host_driver.integrations.vllm"
    tiers = {"spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": 128 << 20}
    tiers["secondary_tiers"] = [{"type": "fs", "root_dir": files}]
    theirs = {"kv_connector": "OffloadingConnector", "kv_connector_extra_config": tiers}
    role = {"kv_role": "kv_both"}
    return {_ALONE: None, _KVLANE: ours | role, _FILES: theirs | role}


def _start(inputs: GainsInputs, connector: Any, undo: ExitStack) -> Child:
    child = Child(_MODULE, VLLM_ENVIRONMENT, inputs.python())
    undo.callback(child.close)
    child.answer_timeout_s = _PATIENCE_S
    child.call(
        "start",
        model=inputs.model,
        block_size=_BLOCK_TOKENS,
        max_model_len=_LONGEST_BLOCKS * _BLOCK_TOKENS + _LONGEST_ANSWER_TOKENS,
        num_gpu_blocks_override=_OWN_BLOCKS,
        kv_transfer_config=connector,
    )
    return child


def _prompt(request: Request) -> list[int]:
    words = range(100, 250)
    return [t for block in request.block_ids for t in Random(block).choices(words, k=_BLOCK_TOKENS)]


def engine_claims(
    inputs: GainsInputs, name: str, requests: Sequence[Request], progress: Progress
) -> Iterator[GainClaim]:
    """Send each request to each engine in turn, so that a slow period affects all alike."""
    chosen = whole_conversations(requests, inputs.engine_requests)
    lacks = "" if chosen else "no conversation of the first trace fits; name another first"
    lacks = lacks if inputs.model else "name a model in --inputs, and a Python with vLLM"
    engines: dict[str, Child] = {}
    with ExitStack() as undo:
        if not lacks:
            files = undo.enter_context(tempfile.TemporaryDirectory(prefix="kvlane-bench-"))
            options = parse_emulated("emulated:?capacity=4GiB&block_bytes=8MiB")
            agent = undo.enter_context(closing(EmulatedAgent(options)))
            for side, connector in _connectors(agent.control, files).items():
                progress(f"starting vLLM with {side}")
                try:
                    engines[side] = _start(inputs, connector, undo)
                except (PeerUnavailableError, RuntimeError) as error:
                    progress(lacks := f"vLLM does not start with {side}: {error}")
                    break
        if not {_ALONE, _KVLANE} <= engines.keys():
            yield from (not_run(claimed, lacks) for claimed in (_SPEED, _REPEATED, _ENERGY))
            return
        sums = {side: np.zeros(3) for side in engines}
        for number, request in enumerate(chosen, 1):
            progress(f"request {number} of {len(chosen)}")
            for side, engine in engines.items():
                sums[side] += engine.call(
                    "generate",
                    prompt=_prompt(request),
                    tokens=min(request.output_tokens // _SHRINK + 1, _LONGEST_ANSWER_TOKENS),
                    pids=[agent.pid] * (side == _KVLANE),
                )
    yield from claims_of(sums, name, chosen)


def claims_of(
    sums: dict[str, NDArray[np.float64]], name: str, chosen: Sequence[Request]
) -> Iterator[GainClaim]:
    """Judge each engine's seconds, processor seconds and cached tokens."""
    (alone_s, alone_cpu_s, own), (ours_s, ours_cpu_s, cached) = sums[_ALONE], sums[_KVLANE]
    asked = _BLOCK_TOKENS * sum(len(request.block_ids) for request in chosen)
    blocks = len({block for request in chosen for block in request.block_ids})
    workload = (
        f"vLLM on one core; {len(chosen)} requests of {name} at 1/{_SHRINK} of their length, "
        f"with {blocks} blocks, of which vLLM holds {_OWN_BLOCKS}"
    )
    files = f"{alone_s / sums[_FILES][0]:.2f} times" if _FILES in sums else "does not start"
    found = f"{alone_s / ours_s:.2f} times; {_FILES}: {files}"
    yield GainClaim(_SPEED, verdict(alone_s >= 4.8 * ours_s), found, MEASURED, workload)
    repeated, spared = (cached - own) / (asked - own), 1 - ours_cpu_s / alone_cpu_s
    found = f"{100 * repeated:.0f} % of the prefill, {100 * spared:.0f} % of the processor time"
    yield GainClaim(_REPEATED, verdict(repeated >= 0.3, spared >= 0.3), found, MEASURED, "the same")
    each_s = ours_cpu_s / len(chosen), alone_cpu_s / len(chosen)
    found = f"{100 - 100 * spared:.0f} %: {each_s[0]:.2f} s a request for {each_s[1]:.2f} s"
    stand_in = "the same; processor time of engine and agent stands in for energy"
    yield GainClaim(_ENERGY, verdict(spared >= 0.81), found, MEASURED, stand_in)
