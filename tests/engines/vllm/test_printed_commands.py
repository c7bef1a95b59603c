"""The commands that README and manual print start a server that keeps its blocks in the agent."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from kvlane.system.ports import reserved_port
from tests.engines.manual import aimed_at, printed, printed_agent, running
from tests.support.waiting import wait_until

PROMPT_TOKENS = 1000


@pytest.fixture
def port() -> Iterator[int]:
    with reserved_port() as reserved:
        yield reserved


@pytest.mark.parametrize("page", ["README.md", "docs/engines.md"])
def test_the_printed_server_loads_what_it_has_stored(
    page: str, model: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    emulate, serve = printed(page, "KvlaneConnector")
    serve = [str(model) if word == "MODEL" else word for word in serve]
    serve += ["--host=127.0.0.1", f"--port={port}", "--enable-prompt-tokens-details"]
    monkeypatch.setenv("VLLM_SERVER_DEV_MODE", "1")  # for the reset of vLLM's own cache

    def post(path: str, **body: object) -> bytes:
        headers = {"Content-Type": "application/json"}
        request = Request(f"http://127.0.0.1:{port}{path}", json.dumps(body).encode(), headers)
        with urlopen(request, timeout=300) as answer:
            return answer.read()

    def is_ready() -> bool:
        try:
            urlopen(f"http://127.0.0.1:{port}/health", timeout=30).close()
        except OSError:
            return False
        return True

    def loaded_tokens() -> int:
        if not json.loads(post("/reset_prefix_cache") or "{}").get("success", True):
            return 0
        answer = json.loads(post("/v1/completions", prompt="x" * PROMPT_TOKENS, max_tokens=1))
        return (answer["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0)

    with printed_agent(emulate) as target, running(aimed_at(target, serve), is_ready):
        assert loaded_tokens() == 0
        wait_until(lambda: loaded_tokens() > PROMPT_TOKENS // 2)
