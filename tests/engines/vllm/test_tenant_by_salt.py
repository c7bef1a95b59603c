"""Each block that vLLM's scheduler saves has the customer of its request's ``cache_salt``."""

import random
from functools import partial

import pytest

from host_driver.integrations.key_batches import keys_by_root
from host_driver.integrations.vllm.scheduler import side as scheduler
from kvlane.customers import NO_CUSTOMER, customer_id, customers_of
from tests.engines.vllm import simulated_steps
from tests.engines.vllm.engines import BLOCK_TOKENS, connector_options
from tests.support.engines.vllm_requests import AtOnce

PROMPT = [1 + n % 97 for n in range(4 * BLOCK_TOKENS + 5)]


@pytest.mark.parametrize("sleeps", [False, True], ids=["awake", "after a sleep"])
@pytest.mark.parametrize("salt", ["secret", None])
def test_saved_blocks_carry_the_customer_of_their_salt(model, monkeypatch, salt, sleeps):
    options = partial(connector_options, tenant="shop", tenant_by_salt=True)
    monkeypatch.setattr(simulated_steps, "connector_options", options)
    monkeypatch.setattr(scheduler, "ThreadPoolExecutor", AtOnce)
    engine = simulated_steps.ConnectedEngine(model, random.Random(0), ["FullAttention"], 200)
    salted = partial(simulated_steps.Request, cache_salt=salt)
    monkeypatch.setattr(simulated_steps, "Request", salted)
    engine.add("first", PROMPT)
    if sleeps:
        engine.sleep(weights=0)
    names = []
    while engine.scheduler.has_requests():
        engine.step()
        saves = engine.last_output.kv_connector_metadata.plan.saves
        names += [name for run in saves for name in run.names]
    expected = customer_id("shop", salt) if salt else NO_CUSTOMER
    assert set(customers_of(keys_by_root([bytes(32)], names)[0]).tolist()) == {expected}
