"""``PromptCache`` resumes a conversation by its name, after a flood and a kill of the agent."""

from functools import partial

import numpy as np
import pytest
import torch

from host_driver import DriverConfig, connect_sync
from host_driver.integrations.transformers import PromptCache
from kvlane.errors import AgentUnreachableError, ConfigError
from tests.engines.examples import run_example
from tests.engines.hybrid_models import FORMS
from tests.engines.make_model import main as make_model
from tests.engines.transformers.test_transformers_hybrids import computed, generate, model_of, text
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import files_in
from tests.support.conversations.chats import flood, host
from tests.support.networks.slow_writer import SlowWriter
from tests.support.offload.pipelines import AES, KeyPlace


def host_like(prompts, agent):
    namespace, config = prompts.link._asked.namespace, DriverConfig(transports="tcp")
    return connect_sync(agent.control, namespace=namespace, config=config)


@pytest.mark.parametrize("name", ["llama", next(iter(FORMS))])
def test_a_name_gives_back_tokens_and_cache(tmp_path, name):
    model, keys = model_of(name), KeyPlace(tmp_path)
    options = "--capacity=16MiB", *files_in(tmp_path / "files"), *keys.agent_options
    settings = {"deadline_ms": 30_000, "tenant": "a", "pipeline": AES}
    with AgentProcess(*options) as agent, PromptCache(agent.control, model, **settings) as prompts:
        cache, loaded, ids = prompts.resume("s")
        assert (loaded, ids.shape) == (0, (1, 0))
        said = generate(model, [text(1, 100)], cache=cache)
        saved = prompts.save(cache, said, conversation="s", ttl_s=600)
        with pytest.raises(ConfigError):
            prompts.save(cache, said, ttl_s=600)
        with host(agent) as other:
            flood(other, 24 << 20)
        agent.process.kill()
        agent.process.wait()
        with pytest.raises(AgentUnreachableError):
            prompts.resume("s")
    with AgentProcess(*options) as agent, PromptCache(agent.control, model, **settings) as prompts:
        cache, loaded, ids = prompts.resume("s")
        assert (loaded, ids.tolist()) == (saved, said.tolist())
        assert loaded >= 96
        ids = torch.cat((ids, torch.tensor([text(2, 9)])), 1)
        assert generate(model, ids, cache=cache).tolist() == generate(model, ids).tolist()
        keys.destroy("a")
        assert prompts.resume("s").input_ids.numel() == 0


@pytest.mark.parametrize("ttl_s", [None, 600])
def test_a_save_takes_over_from_a_writer_that_dies(ttl_s):
    model, said = model_of("llama"), text(1, 100)
    cache = computed(model, said)
    with (
        AgentProcess("--capacity=16MiB", "--set=device.transports=[tcp,shm]") as agent,
        PromptCache(agent.control, model, deadline_ms=30_000) as prompts,
        SlowWriter(agent, partial(host_like, prompts)) as slow,
    ):
        block = np.random.default_rng(0).bytes(prompts._rows.shape[1])
        second_key = prompts._keys(np.array(said), 2)[1]
        assert slow.begin(partial(slow.dpu.store, [second_key], [block]), block).running()
        save = partial(prompts.save, cache, said, conversation="s", ttl_s=ttl_s)
        saved = slow.race(save, fails=True)
        _, loaded, ids = prompts.resume("s")
        assert (loaded, ids.tolist()) == (saved, [said])
        assert loaded >= 96


@pytest.mark.slow
def test_the_example_goes_on_after_a_kill_with_equal_tokens(tmp_path):
    make_model(tmp_path)
    said = run_example("conversation.py", str(tmp_path))
    assert "of version 5." in said
    assert "equal those of an unbroken dialogue" in said
