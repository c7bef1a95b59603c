"""vLLM's OpenAI server, and a client that sends it several requests at once."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import NamedTuple

from prometheus_client.parser import text_string_to_metric_families

from kvlane_tools.bench.peers.servers import LOOPBACK, GroupServer
from kvlane_tools.bench.peers.tiers import Tier
from kvlane_tools.ports import reserved_port

_ON_ONE_CORE = {
    "VLLM_CPU_KVCACHE_SPACE": "1",
    # Threads and processes that spin for each other would count as work. So there is one thread,
    # and scheduler and worker share a process, as they do on one GPU.
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "OMP_NUM_THREADS": "1",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
}
_ENVIRONMENT = {
    "VLLM_SERVER_DEV_MODE": "1",  # for /reset_prefix_cache
    "VLLM_HOST_IP": LOOPBACK,
    "GLOO_SOCKET_IFNAME": "lo",
    "VLLM_NO_USAGE_STATS": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "DO_NOT_TRACK": "1",
}
_TRANSFERS = {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
_ANSWER_TIMEOUT_S = 600.0
_ERROR_BYTES = 300


class EngineCommand(NamedTuple):
    """A server's start, without its port and connector."""

    python: Path
    model: str
    options: Sequence[str]
    environment: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class EngineShape:
    """The model and sizes of an engine on one core."""

    python: Path
    model: str
    block_tokens: int
    cache_blocks: int
    longest_tokens: int
    batch_requests: int

    def command(self) -> EngineCommand:
        """Return the start of such an engine."""
        options = [
            # With 16 bits an answer would depend on the other requests of its batch.
            *("--dtype=float32", "--enforce-eager", "--seed=0"),
            f"--block-size={self.block_tokens}",
            f"--num-gpu-blocks-override={self.cache_blocks + 1}",  # vLLM keeps one block empty
            f"--max-model-len={self.longest_tokens}",
            f"--max-num-seqs={self.batch_requests}",
        ]
        return EngineCommand(self.python, self.model, options, _ON_ONE_CORE)


class Completion(NamedTuple):
    """A request."""

    prompt: list[int]
    answer_tokens: int


class EngineCounts(NamedTuple):
    """An engine's counters. The tokens are those of prompts."""

    computed_tokens: int
    loaded_tokens: int
    preemptions: int


class VllmServer:
    """A server that ``undo`` ends. Its calls raise ``OSError`` or ``RuntimeError``."""

    def __init__(self, engine: EngineCommand, tier: Tier, undo: ExitStack) -> None:
        """Begin the start; call ``wait_until_ready`` next."""
        self._port = undo.enter_context(reserved_port())
        command = [
            *(str(engine.python), "-m", "vllm.entrypoints.openai.api_server"),
            *(f"--host={LOOPBACK}", f"--port={self._port}", f"--model={engine.model}"),
            *engine.options,
        ]
        if tier.connector:
            command.append(f"--kv-transfer-config={json.dumps({**tier.connector, **_TRANSFERS})}")
        environment = {**_ENVIRONMENT, **engine.environment, **tier.environment}
        self.process = GroupServer("vLLM", command, environment)
        undo.callback(self.process.close)

    def wait_until_ready(self) -> None:
        """Return when the server listens, or raise ``PeerUnavailableError``."""
        self.process.wait_for_port(self._port)

    def complete(self, requests: Sequence[Completion]) -> list[list[int]]:
        """Send all requests in their order, and only then read their greedy answers."""
        with ExitStack() as undo:
            connections = [undo.enter_context(closing(self._connection())) for _ in requests]
            for connection, request in zip(connections, requests, strict=True):
                body = {"prompt": request.prompt, "max_tokens": request.answer_tokens}
                body |= {"temperature": 0, "ignore_eos": True, "return_token_ids": True}
                headers = {"Content-Type": "application/json"}
                connection.request("POST", "/v1/completions", json.dumps(body).encode(), headers)
            return [json.loads(_body(each))["choices"][0]["token_ids"] for each in connections]

    def empty_own_cache(self) -> None:
        """Ask vLLM to forget its own blocks. It declines while a connector holds some."""
        self._call("POST", "/reset_prefix_cache")

    def counts(self) -> EngineCounts:
        """Read the counters from the metrics."""
        values = {
            (sample.name, sample.labels.get("source")): sample.value
            for family in text_string_to_metric_families(self._call("GET", "/metrics").decode())
            for sample in family.samples
        }
        tokens = "vllm:prompt_tokens_by_source_total"
        try:
            return EngineCounts(
                computed_tokens=round(values[tokens, "local_compute"]),
                loaded_tokens=round(values[tokens, "external_kv_transfer"]),
                preemptions=round(values["vllm:num_preemptions_total", None]),
            )
        except KeyError as error:
            raise RuntimeError(f"vLLM lacks the metric {error}; use 0.32 or later") from None

    def _connection(self) -> HTTPConnection:
        return HTTPConnection(LOOPBACK, self._port, _ANSWER_TIMEOUT_S)

    def _call(self, method: str, path: str) -> bytes:
        with closing(self._connection()) as connection:
            connection.request(method, path)
            return _body(connection)


def _body(connection: HTTPConnection) -> bytes:
    try:
        response = connection.getresponse()
        body = response.read()
    except HTTPException as error:
        raise RuntimeError(f"vLLM's answer is broken: {error!r}") from error
    if response.status != HTTPStatus.OK:
        said = body[:_ERROR_BYTES].decode(errors="replace")
        raise RuntimeError(f"vLLM answers with status {response.status}: {said}")
    return body
