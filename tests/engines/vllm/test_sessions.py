"""A real engine's ``session_id`` names a conversation that can be held, forked and dropped."""

import random

import pytest

from host_driver import ConversationClient
from tests.engines.hybrid_models import write_hybrid
from tests.engines.vllm.engines import Engine, connector_options
from tests.support.agent_process import AgentProcess
from tests.support.conversations.chats import flood, host
from tests.support.waiting import wait_until


@pytest.mark.parametrize("kind", ["llama", "qwen3_next"])
@pytest.mark.slow
def test_a_held_session_outlasts_a_flood_and_its_fork_outlasts_its_drop(model, tmp_path, kind):
    folder = model if kind == "llama" else write_hybrid(kind, tmp_path / "model")
    prompt = random.Random(1).choices(range(256), k=1100)
    with AgentProcess("--capacity=32MiB") as agent, host(agent) as other:
        options = connector_options(
            agent.control, tenant="team-a", deadline_ms=30_000, max_hold_s=600
        )
        options |= {} if kind == "llama" else {"dtype": "bfloat16"}  # vLLM needs it on a CPU
        client = ConversationClient(agent.control, tenant="team-a")
        with Engine(
            folder, tmp_path / "log", one_process=True, enable_prefix_caching=True, **options
        ) as engine:

            def turn(**session):
                said = engine.ask("generate", prompts=[prompt], max_tokens=8, **session)
                engine.empty_cache()
                return said["tokens"], said["cached"][0]

            answer, _ = turn(session_id="s", kvlane={"ttl_s": 600})
            wait_until(lambda: any(each.leases for each in client.find("s").conversations))
            flood(other, 96 << 20)
            client.fork("s", "copy")
            client.hold("copy", 600)
            client.drop("s")
            client.prefetch("copy")
            again, cached = turn()
            rest = len(prompt) % engine.ask("block_tokens")
            assert (again, cached) == (answer, len(prompt) - rest)
            client.drop("copy")
            assert turn() == (answer, 0)
