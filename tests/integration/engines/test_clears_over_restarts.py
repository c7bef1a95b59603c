"""An agent without files forgets its clears at a restart, and still no engine misses one."""

from contextlib import ExitStack, closing

import pytest

from host_driver import AdminClient, DriverConfig
from host_driver.control import ControlClient
from host_driver.fallback import supervisor
from host_driver.integrations.agent_link import AgentLink
from kvlane.namespace import Namespace
from tests.support.backup.backups import disks, run, running
from tests.support.blocks import random_keys
from tests.support.networks.stalling_relay import StallingRelay
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


class Site:
    """An agent, and two ranks of an engine behind a relay."""

    def __init__(self, stack, *options):
        self._stack, self._options = stack, options
        self.agent = self.start()
        self._relay = stack.enter_context(closing(StallingRelay(self.agent.control)))
        self.links = [self._link(f"team/rank {rank}") for rank in range(2)]
        wait_until(lambda: all(self.saves()))

    def _link(self, name):
        config = DriverConfig(staging_bytes=1 << 20, transports="tcp")
        link = AgentLink(
            self._relay.control, Namespace(name=name), config=config, deadline_ms=60_000
        )
        return self._stack.enter_context(closing(link))

    def start(self):
        return self._stack.enter_context(running(*self._options))

    def saves(self, generation=0):
        keys = random_keys(1)
        return [link.store(keys, [b"block"], generation=generation).all() for link in self.links]

    def cut_off(self):
        self._relay.target = None
        self._relay.cut()
        wait_until(lambda: not any(link.is_up for link in self.links))

    def drain(self):
        self._relay.target = None
        with closing(ControlClient(self.agent.control)) as control:
            control.drain()
        wait_until(lambda: not any(link.is_up for link in self.links))

    def terminate(self):
        self._relay.target = None
        self.agent.process.terminate()
        self.agent.process.wait()

    def restart(self):
        self.agent.process.kill()
        self.agent.process.wait()
        self.agent = self.start()
        self._stack.callback(self.cut_off)  # before the agent ends

    def reconnect(self):
        self._relay.target = self.agent.control
        wait_until(lambda: all(link.is_up for link in self.links))


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def _long_absence(monkeypatch):
    monkeypatch.setattr(supervisor, "CLEAR_WAIT_S", 0)


@pytest.mark.parametrize("scope", ["", "--tenant=team"])
def test_an_engine_that_was_cut_off_during_a_clear_learns_of_it_after_a_restart(stack, scope):
    site = Site(stack)
    site.cut_off()
    run(site.agent, f"clear --yes {scope}")
    site.restart()
    site.reconnect()
    assert not any(site.saves())
    (generation,) = {link.generation for link in site.links}
    site.cut_off()
    site.reconnect()
    assert all(site.saves(generation))


def test_a_connected_engine_knows_of_a_clear_when_it_ends(stack):
    site = Site(stack)
    AdminClient(site.agent.control).clear()
    site.agent.process.kill()
    wait_until(lambda: all(link.generation for link in site.links))


def test_a_quick_restart_after_a_crash_costs_engines_nothing(stack):
    site = Site(stack)
    site.cut_off()
    site.restart()
    site.reconnect()
    assert all(site.saves())


@pytest.mark.usefixtures("_long_absence")
@pytest.mark.parametrize("event", ["drain", "SIGTERM", "files", "no restart"])
def test_a_long_absence_that_can_hide_no_clear_costs_engines_nothing(stack, tmp_path, event):
    site = Site(stack, *(disks(tmp_path / "files") if event == "files" else ()))
    {"drain": site.drain, "SIGTERM": site.terminate}.get(event, site.cut_off)()
    if event != "no restart":
        site.restart()
    site.reconnect()
    assert all(site.saves())


@pytest.mark.usefixtures("_long_absence")
def test_a_move_to_an_agent_that_was_running_costs_engines_nothing(stack):
    with running() as other:
        site = Site(stack)
        site.cut_off()
        site.agent = other
        site.reconnect()
        assert all(site.saves())
        site.cut_off()


def test_a_clear_of_a_draining_agent_is_flawed(stack):
    site = Site(stack)
    site.drain()
    assert "drains" in run(site.agent, "clear --yes", 1)["notes"][0]
