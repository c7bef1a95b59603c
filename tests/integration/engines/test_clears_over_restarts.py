"""An agent may forget its clears or never have heard of them, and still no engine misses one."""

from contextlib import ExitStack, closing

import pytest

from host_driver import AdminClient, DriverConfig
from host_driver.integrations.agent_link import AgentLink
from kvlane.control.tls import make_certificates
from kvlane.namespace import Namespace
from tests.support.agent.replays import kvlane
from tests.support.backup.backups import disks, running
from tests.support.blocks import random_keys
from tests.support.cluster import clusters
from tests.support.networks.stalling_relay import StallingRelay
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


class Engine:
    """Two ranks, which reach their agent through a relay."""

    def __init__(self, stack, agent, tls_directory=""):
        self._relay = stack.enter_context(closing(StallingRelay(agent and agent.control)))
        config = DriverConfig(staging_bytes=1 << 20, transports="tcp", tls_directory=tls_directory)
        settings = {"config": config, "deadline_ms": 60_000}
        self.links = [
            stack.enter_context(closing(AgentLink(self._relay.control, name, **settings)))
            for name in (Namespace(name=f"team/rank {rank}") for rank in range(2))
        ]
        assert self.saves() == [agent is not None] * 2

    def saves(self, generation=0):
        keys = random_keys(1)
        return [link.store(keys, [b"block"], generation=generation).all() for link in self.links]

    def cut_off(self):
        self._relay.target = None
        self._relay.cut()
        wait_until(lambda: not any(link.is_up for link in self.links))

    def move_to(self, agent):
        self.cut_off()
        self._relay.target = agent.control
        wait_until(lambda: all(link.is_up for link in self.links))

    def drops_its_cache_once_at(self, agent):
        """Check that no older save is sent, and that both ranks agree on the new generation."""
        former = self.links[0].generation
        self.move_to(agent)
        assert not any(self.saves(former))
        (generation,) = {link.generation for link in self.links}
        self.move_to(agent)
        assert all(self.saves(generation))
        return generation


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def stop(agent, ending):
    getattr(agent.process, ending)()
    agent.process.wait()


@pytest.mark.parametrize(
    ("folders", "ending"),
    [
        pytest.param((None, None, None), "kill", id="crashes"),
        pytest.param((None, None, None), "terminate", id="drains"),
        pytest.param(("a", "a", "a"), "kill", id="files"),
        pytest.param(("a", "a", "b"), "kill", id="lost files"),
        pytest.param((None, None, "a"), "kill", id="first files"),
    ],
)
def test_an_engine_follows_the_clear_of_an_agent_that_it_never_reached(
    stack, tmp_path, folders, ending
):
    first, unreached, last = (disks(tmp_path / name) if name else () for name in folders)
    with running(*first) as agent:
        engine = Engine(stack, agent)
        stop(agent, ending)
    with running(*unreached) as agent:
        AdminClient(agent.control).clear()
        stop(agent, ending)
    with running(*last) as agent:
        engine.drops_its_cache_once_at(agent)


def test_an_engine_with_tls_follows_a_forgotten_clear(stack, tmp_path):
    make_certificates(tmp_path, ["127.0.0.1"], ["host"], operator_names=["root"])
    secured = f"--set=security.tls_directory={tmp_path / 'agent'}"
    with running(secured) as agent:
        engine = Engine(stack, agent, tmp_path / "host")
        engine.cut_off()
        kvlane("clear", agent.control, "--yes", "--tls-directory", tmp_path / "root")
    with running(secured) as agent:
        engine.drops_its_cache_once_at(agent)


def test_an_engine_that_started_without_an_agent_follows_a_forgotten_clear(stack):
    engine = Engine(stack, None)
    with running() as agent:
        AdminClient(agent.control).clear()
    with running() as agent:
        engine.drops_its_cache_once_at(agent)


@pytest.mark.parametrize("has_files", [False, True], ids=["memory", "files"])
def test_an_engine_follows_a_clear_at_a_node_that_has_joined_since(stack, tmp_path, has_files):
    with clusters.cluster_of(0) as cluster:
        first = cluster.add(*clusters.files_in(tmp_path / "a") if has_files else ())
        cluster.settle()
        engine = Engine(stack, first)
        engine.cut_off()
        kvlane("clear", first.control, "--yes", "--all-nodes")
        joined = cluster.add(*clusters.files_in(tmp_path / "b") if has_files else ())
        cluster.settle()
        first.kill()  # else the engine would hear of the clear there
        engine.drops_its_cache_once_at(joined)


def test_moves_between_agents_cost_an_engine_its_cache_only_at_the_first_visit(stack):
    with running() as older, running() as newer:
        engine = Engine(stack, newer)
        generation = engine.drops_its_cache_once_at(older)
        for agent in newer, older:
            engine.move_to(agent)
            assert all(engine.saves(generation))


@pytest.mark.parametrize("ending", ["kill", "terminate"])
def test_a_restart_with_files_costs_engines_nothing(stack, tmp_path, ending):
    with running(*disks(tmp_path / "files")) as agent:
        engine = Engine(stack, agent)
        stop(agent, ending)
    with running(*disks(tmp_path / "files")) as agent:
        engine.move_to(agent)
        assert all(engine.saves())


def test_a_rank_follows_a_clear_whose_number_is_below_another_ranks(stack):
    ahead = 1 << 60
    with running() as agent:
        engine = Engine(stack, agent)
        assert all(engine.saves(ahead))
        AdminClient(agent.control).clear()
        engine.move_to(agent)
        assert not any(engine.saves(ahead))
        assert all(engine.saves(engine.links[0].generation))


def test_a_connected_engine_knows_of_a_clear_when_it_ends(stack):
    with running() as agent:
        engine = Engine(stack, agent)
        AdminClient(agent.control).clear()
    wait_until(lambda: all(link.generation for link in engine.links))
