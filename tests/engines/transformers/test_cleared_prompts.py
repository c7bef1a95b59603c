"""After a clear, ``PromptCache`` saves no cache that it had handed out or saved before."""

from copy import deepcopy

import torch
from transformers import DynamicCache

from host_driver import AdminClient
from host_driver.integrations.transformers import PromptCache
from tests.engines.make_model import make_model
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

PROMPT = list(range(65))


def test_only_caches_from_after_a_clear_are_saved():
    model = make_model(257)

    def filled(cache):
        with torch.no_grad():
            model(torch.tensor([PROMPT[cache.get_seq_length() :]]), cache=cache)
        return cache

    with AgentProcess() as agent, PromptCache(agent.control, model, deadline_ms=60_000) as prompts:
        own = filled(DynamicCache(config=model.config))
        assert prompts.save(own, PROMPT) == 64
        loaded, batch = filled(prompts.load(PROMPT).cache), prompts.load_batch([PROMPT])
        AdminClient(agent.control).clear()
        wait_until(lambda: prompts.link.generation and prompts.link.is_up)
        assert [prompts.save(each, PROMPT) for each in (own, loaded, deepcopy(loaded))] == [0] * 3
        assert prompts.save_batch(batch, batch.input_ids) == [0]
        fresh = prompts.load(PROMPT)
        assert fresh.tokens == 0
        assert prompts.save(filled(fresh.cache), PROMPT) == 64
