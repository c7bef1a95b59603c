"""The fixture that makes a simulated cluster."""

from dataclasses import replace
from random import Random

import pytest

from dpu_agent.cluster.protocol.settings import SharedSettings
from tests.support.cluster.operated_cluster import Operated
from tests.world.agents.agent import Site
from tests.world.agents.hosts import Hosts
from tests.world.agents.story import config_of
from tests.world.network import Network


@pytest.fixture
def new_cluster(tmp_path):
    rng, made = Random(0), []
    network = Network(rng)

    def make(seeds, copies, etcd=()):
        config = config_of(rng, tmp_path, seeds)
        section = replace(config.cluster, etcd=etcd, shared=SharedSettings(copies=copies))
        hosts = Hosts(network, rng, copies, has_etcd=bool(etcd))
        made.append(Operated(Site(network, replace(config, cluster=section)), hosts, tmp_path))
        return made[0]

    yield make
    errors = [error for agent in made[0].runs for error in agent.loop.errors]
    for agent in made[0].runs:
        agent.kill()
    network.run(0)
    assert errors == []
