"""After a clear, an engine's link sends no block that the engine had before."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from host_driver import AdminClient, DriverConfig, connect_sync
from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.naming import named_by_content, of_tenant
from host_driver.integrations.sent_transfer import SaveTerms
from kvlane.keys import pack_keys
from kvlane.namespace import Namespace
from tests.support.agent.replays import kvlane
from tests.support.backup.backups import run, running
from tests.support.cluster import clusters
from tests.support.waiting import wait_until

BLOCK = np.ones((1, 8), np.uint8)


def linked(target, namespace="team/model"):
    if isinstance(namespace, str):
        namespace = Namespace(name=namespace)
    config = DriverConfig(staging_bytes=1 << 20)
    return closing(AgentLink(target, namespace, config=config, deadline_ms=60_000))


def key(number):
    return pack_keys([(number + 1).to_bytes(4, "little") * 8])


def saves(link, number, generation):
    return bool(link.send_store(key(number), BLOCK, None, SaveTerms(generation))().ok[0])


def await_clear(link, former=0):
    wait_until(lambda: link.generation > former and link.is_up)


@pytest.mark.parametrize(
    ("option", "spares"),
    [
        ("--namespace=team/model", [True, True]),
        pytest.param("--tenant=team", [False, True], marks=pytest.mark.slow),
        pytest.param("--persistent", [False, False], marks=pytest.mark.slow),
    ],
)
def test_a_clear_drops_older_saves_in_its_scope_alone(option, spares):
    with (
        running() as agent,
        linked(agent.control) as link,
        linked(agent.control, "team/other") as sibling,
        linked(agent.control, "stranger") as stranger,
        connect_sync(agent.control, namespace=Namespace(name="team/model")) as plain,
    ):
        assert all(saves(each, n, 0) for n, each in enumerate((sibling, stranger, link)))
        kvlane("clear", agent.control, "--yes", option)
        await_clear(link)
        assert not saves(link, 2, 0)
        assert not link.store(key(2), BLOCK, generation=0).any()
        assert [bool(plain.exist(key(n))[0]) for n in range(3)] == [*spares, False]
        assert [saves(each, n, 0) for n, each in enumerate((sibling, stranger))] == spares
        assert saves(link, 2, link.generation)


@pytest.mark.slow
def test_no_save_slips_in_beside_a_clear():
    def save_until_cleared(first):
        number = first
        while not link.generation:
            number += saves(link, number, 0)
        return range(first, number + 1)

    with running() as agent, linked(agent.control) as link, ThreadPoolExecutor() as pool:
        writers = [pool.submit(save_until_cleared, first << 24) for first in range(3)]
        wait_until(lambda: link.check(key(20)).all())
        AdminClient(agent.control).clear()
        tried = np.concatenate([key(n) for each in writers for n in each.result()])
        await_clear(link)
        assert not link.probe(tried).any()


@pytest.mark.slow
def test_a_namespace_is_cleared_with_its_other_ranks_and_a_bad_request_is_refused():
    first = Namespace(model="model", tensor_size=2)
    described = first, replace(first, tensor_rank=1), replace(first, weights_version="2")
    names = [of_tenant("team", named_by_content("vllm", each)) for each in described]
    with running() as agent:
        for number, name in enumerate(names):
            with linked(agent.control, name) as link:
                assert saves(link, number, 0)
        assert "is unknown" in run(agent, "clear --yes --namespace=team", 2)
        assert "printable" in run(agent, "clear --yes --namespace=", 2)
        assert "--tenant" in run(agent, "clear --yes --namespace=a --tenant=team", 2)
        kvlane("clear", agent.control, "--yes", "--persistent", "--namespace", names[0].name)
        with linked(agent.control) as link:
            assert [bool(link.check(key(n))[0]) for n in range(3)] == [False, False, True]


@pytest.mark.slow
def test_all_nodes_tell_engines_of_one_clear():
    with clusters.cluster_of(2) as nodes:
        targets = [each.control for each in nodes.agents]
        with linked(targets[0]) as near, linked(targets[1]) as far:
            assert saves(near, 0, 0)
            wait_until(lambda: far.check(key(0)).all())
            kvlane("clear", targets[1], "--yes", "--namespace=team/model")
            for link in near, far:
                await_clear(link)
                assert not saves(link, 0, 0)
                assert not link.probe(key(0)).any()
            assert near.generation == far.generation
            assert saves(far, 1, far.generation)
            wait_until(lambda: near.check(key(1)).all())


def test_a_save_replaces_a_block_only_if_it_asks_to():
    with running() as agent, linked(agent.control) as link:
        found = []
        for value, replaces in (1, False), (2, False), (3, True):
            link.send_store(key(0), BLOCK * value, None, SaveTerms(0, replaces))()
            found.append(link.call(lambda dpu: dpu.get(bytes(key(0)[0]))[0], None))
        assert found == [1, 1, 3]
