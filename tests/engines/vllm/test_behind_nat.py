"""The README's server gets hits from behind NAT; only the agent's address differs."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack

import pytest

from kvlane_tools.bench.lab import inside
from kvlane_tools.bench.lab_agents import AGENT_PORT
from tests.engines.manual import printed, running
from tests.engines.vllm.test_printed_commands import (
    PATIENCE_S,
    STORED_TOKENS,
    cached_tokens,
    new_request,
    post,
    printed_server,
)
from tests.support.networks.network_layouts import host_behind_nat, new_lab
from tests.support.waiting import wait_until


@pytest.mark.slow
def test_the_readmes_server_gets_hits_from_behind_nat(model, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("VLLM_SERVER_DEV_MODE", "1")  # for resets
    agent, serve = printed("README.md", "KvlaneConnector")

    def agent_answers():
        return subprocess.run([agent[0], "status", target], capture_output=True).returncode == 0

    def complete():
        """vLLM's own cache is emptied first, so that any hit is kvlane's."""
        assert post(f"{url}/reset_prefix_cache")["success"]
        answer = post(f"{url}/v1/completions", **new_request(0), ignore_eos=True)
        return cached_tokens(answer), answer["choices"][0]["token_ids"]

    def hits_all():
        cached, tokens = complete()
        assert tokens == cold
        return cached == STORED_TOKENS

    with new_lab() as lab, ExitStack() as undo:
        target = host_behind_nat(lab, undo)
        with inside(lab.servers[0].path):
            listens = f"--listen=0.0.0.0:{AGENT_PORT}", "--trust=10.0.0.0/8"
            undo.enter_context(running([*agent, *listens], agent_answers))
        with (
            inside(lab.host.path),
            printed_server(serve, model, target, "--enforce-eager", "--dtype=float32") as url,
        ):
            cached, cold = complete()
            assert cached == 0
            # On a busy machine a save or a lookup may miss its deadline.
            wait_until(hits_all, PATIENCE_S)
