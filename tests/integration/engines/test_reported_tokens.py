"""An engine's link reports the saved tokens that the agent cannot count by their blocks."""

from contextlib import closing

import numpy as np
import pytest

from host_driver import Namespace, connect_sync
from host_driver.integrations.agent_link import AgentLink
from kvlane.namespace import BY_HEAD, PADDED
from tests.support.agent.metrics_page import scrape
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys

PLAIN = {"block_tokens": 16, "block_bytes": 64, "engine_key_format": "engine"}


@pytest.mark.slow
def test_saved_tokens_are_those_of_the_blocks_or_else_the_reported_ones():
    namespaces = {
        Namespace(name="plain", **PLAIN): 160,
        Namespace(name="hybrid", group="window", **PLAIN): 48,
        Namespace(name="heads", layout=BY_HEAD, **PLAIN): 48,
        Namespace(name="padded", layout=PADDED, **PLAIN): 48,
        Namespace(name="parts", **PLAIN | {"block_bytes": 0}): 48,
    }
    with AgentProcess("--metrics=127.0.0.1:0") as agent:
        for seed, (namespace, tokens) in enumerate(namespaces.items()):
            with connect_sync(agent.control, namespace=namespace) as dpu:
                dpu.store(keys := random_keys(10, seed=seed), blocks := np.ones((10, 64), np.uint8))
                dpu.retrieve(keys, blocks)
            with closing(AgentLink(agent.control, namespace, wait_s=None)) as link:
                for loaded in 32, 0, 16:
                    link.report_saved_tokens(loaded)
            page = scrape(agent.metrics)
            assert page.value("kvlane_saved_tokens_total", namespace=namespace.name) == tokens
