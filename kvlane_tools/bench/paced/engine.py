"""vLLM's engine core and scheduler, with a real connector, around the stand-in. It needs vLLM."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import vllm.v1.worker.cpu.shm  # noqa: F401 - replaces the CUDA events that the peers use
from vllm.engine.arg_utils import EngineArgs
from vllm.sampling_params import SamplingParams
from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request

from kvlane_tools.bench.paced.arguments import stand_in_arguments
from kvlane_tools.bench.paced.pace import (
    BATCH_TOKENS,
    BLOCK_TOKENS,
    CACHE_TOKENS,
    LONGEST_TOKENS,
    Pace,
)
from kvlane_tools.bench.paced.stamps import VOCABULARY, StampedText, scrambled
from kvlane_tools.bench.paced.stand_in import StandInExecutor

_IDLE_S = 0.001
"""vLLM's own loop sleeps so long after a step without work."""
_QUIET_S, _QUIET_BYTES = 0.005, 2000
"""The link is idle when it carries no more in this time."""
_STALL_S = 300.0
_names = map(str, count())
_ended_connectors: list[Any] = []
"""Mooncake's connector leaves a socket open, and collecting it would block for ever."""


def tokens_of(pieces: Sequence[int], piece_tokens: int, scale: int) -> list[int]:
    """Return every ``scale``-th token of a prompt."""
    places = np.arange(0, min(len(pieces) * piece_tokens, LONGEST_TOKENS), scale)
    seeds = np.array(pieces, np.uint64)[places // piece_tokens] + places.astype(np.uint64)
    return [*(1 + scrambled(seeds) % (VOCABULARY - 1)).tolist()]


@dataclass(slots=True)
class PacedRequest:
    """A request, and what it has received."""

    request: Any
    text: StampedText
    due_s: float = 0
    answer: list[int] = field(default_factory=list)
    first_token_s: float = math.inf
    """The wait from ``due_s``."""


class PacedEngine:
    """One engine, with asynchronous scheduling as on a GPU."""

    def __init__(
        self,
        folder: Path,
        connector: Mapping[str, Any] | None,
        pace: Pace,
        scale: int,
        *,
        reasons: bool,
    ) -> None:
        """``folder`` names the model, so engines of one folder share blocks."""
        self._cache_tokens = CACHE_TOKENS // scale
        config = EngineArgs(
            **stand_in_arguments(folder, self._cache_tokens // BLOCK_TOKENS),
            max_model_len=LONGEST_TOKENS // scale + BLOCK_TOKENS,
            max_num_batched_tokens=BATCH_TOKENS // scale,
            max_num_seqs=64,
            kv_transfer_config=connector,
        ).create_engine_config()
        if reasons:
            config.structured_outputs_config.reasoning_parser = "qwen3"
        self._core = EngineCore(config, StandInExecutor, False)  # it collects no statistics
        self.worker = self._core.model_executor.driver_worker.worker
        self.worker.set_pace(pace.shrunk(scale))
        self._unanswered: dict[str, PacedRequest] = {}

    def prepare(self, prompt: list[int], due_s: float = 0, answer_tokens: int = 1) -> PacedRequest:
        """Make a request. vLLM hashes its blocks here, beside the engine's loop."""
        sampling = SamplingParams(temperature=0, max_tokens=answer_tokens, ignore_eos=True)
        hasher = self._core.request_block_hasher
        request = Request(next(_names), prompt, sampling, None, block_hasher=hasher)
        return PacedRequest(request, StampedText(prompt, answer_tokens), due_s)

    def fill_own_cache(self, prompts: Sequence[list[int]]) -> None:
        """Leave only the last of these prompts in the cache. The connector sees none of them."""
        manager = self._core.scheduler.kv_cache_manager
        if not self._core.reset_prefix_cache():
            raise RuntimeError("the engine's own cache is still in use")
        ends = np.cumsum([len(prompt) for prompt in reversed(prompts)])
        kept = int(np.searchsorted(ends, self._cache_tokens)) + 1
        for each in map(self.prepare, prompts[-kept:]):
            tokens = each.request.num_tokens
            blocks, hit_tokens, _ = manager.get_computed_blocks(each.request)
            manager.allocate_slots(each.request, tokens - hit_tokens, hit_tokens, blocks)
            (table,) = manager.get_block_ids(each.request.request_id)
            self.worker.write(table, (hit_tokens, tokens), each.text)
            manager.free(each.request)

    def serve(
        self, requests: Sequence[PacedRequest], limit_s: float = math.inf, most_late: int = 0
    ) -> None:
        """Send each request when it is due, and check its answer. Idle time is skipped.

        No more are sent once over ``most_late`` requests have waited longer than ``limit_s``.
        """
        coming, late = deque(requests), 0
        zero_s = progress_s = time.monotonic()
        while coming or self._is_busy():
            while coming and coming[0].due_s <= time.monotonic() - zero_s:
                self._add(coming.popleft())
            if not self._is_busy():
                progress_s = time.monotonic()
                if is_link_quiet(min(_QUIET_S, zero_s + coming[0].due_s - progress_s)):
                    zero_s = min(zero_s, time.monotonic() - coming[0].due_s)
                continue
            for answered in self._step(zero_s):
                progress_s = time.monotonic()
                late += answered.first_token_s > limit_s
            now_s = time.monotonic()
            overdue = sum(now_s - zero_s - r.due_s > limit_s for r in self._unanswered.values())
            if late + overdue > most_late:
                coming.clear()
            if now_s - progress_s > _STALL_S:
                raise RuntimeError(f"the engine has answered nothing for {_STALL_S:g} s")

    def _is_busy(self) -> bool:
        return bool(self._core.scheduler.has_requests() or self._core.batch_queue)

    def _add(self, each: PacedRequest) -> None:
        self._unanswered[each.request.request_id] = each
        self._core.add_request(each.request)

    def _step(self, zero_s: float) -> list[PacedRequest]:
        """Run a step, and return the requests that it has ended."""
        outputs, has_run = self._core.step_fn()
        ended = []
        for output in (each for client in (outputs or {}).values() for each in client.outputs):
            served = self._unanswered[output.request_id]
            if not served.answer:
                served.first_token_s = time.monotonic() - zero_s - served.due_s
            served.answer += output.new_token_ids
            if output.finish_reason is not None:
                if served.answer != served.text.answer:
                    raise RuntimeError("an answer is wrong, so the engine was given wrong KV")
                ended.append(self._unanswered.pop(output.request_id))
        if not (has_run or ended):
            time.sleep(_IDLE_S)
        return ended

    def close(self) -> None:
        """End the engine and both halves of its connector."""
        _ended_connectors.append(self._core.scheduler.connector)
        self._core.shutdown()


def is_link_quiet(watch_s: float) -> bool:
    """Watch the link for some time. A store may still save when the engine is idle."""
    before = _link_bytes()
    time.sleep(max(watch_s, 0))
    return _link_bytes() - before <= _QUIET_BYTES


def _link_bytes() -> int:
    """Return the received and the sent bytes of the lab's interface; see proc_pid_net(5)."""
    counts = Path("/proc/net/dev").read_text().partition("eth0:")[2].split()
    return int(counts[0]) + int(counts[8])
