"""A feature from outside needs one entry in the list, and takes part in each of its walks."""

import json
import os
import signal
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from dpu_agent.config import AgentConfig, ControlConfig, DeviceConfig
from dpu_agent.core.feature import Feature
from dpu_agent.runtime import features
from host_driver.control import ControlClient
from kvlane.errors import ConfigError
from kvlane_tools.command_line.status import status
from kvlane_tools.diagnosis.start import check_start
from tests.support.agent.metrics_page import scrape
from tests.support.agent_process import spawn
from tests.support.ports import held_address
from tests.support.repository import SOURCE_ROOTS
from tests.support.waiting import wait_until

LOOPBACK_NIC = DeviceConfig(options={"listen": "127.0.0.1:0"})
FEATURE = """
from dpu_agent.base.counters import Count, FigureGroup
from dpu_agent.core.feature import Feature
from dpu_agent.runtime.features import FEATURES

def note(step):
    with open({steps!r}, "a") as steps:
        steps.write(step + " ")

class Greeter(Feature):
    COUNTERS = FigureGroup("Greeter", "kvlane_", Count("greetings", "greetings", is_trouble=True))

    def counters(self):
        return {{"greetings": 3}}

    def causes(self):
        return {{"disk_slow": "the greeter says so"}}

    def loops(self):
        return {{"greeting": self.greet}}

for step in "open start greet reconfigure drain stop close".split():
    async def noted(*_, step=step):
        return note(step) or {{}}
    setattr(Greeter, step, noted)

FEATURES.append(Greeter)
"""


@pytest.mark.slow
def test_a_listed_feature_is_started_reported_reloaded_and_stopped(tmp_path, address):
    steps, config = tmp_path / "steps", tmp_path / "agent.yaml"
    (tmp_path / "sitecustomize.py").write_text(FEATURE.format(steps=str(steps)))
    config.write_text("{store: {capacity_bytes: 8MiB}, device: {options: {listen: '127.0.0.1:0'}}}")
    listed = {"PYTHONPATH": os.pathsep.join(map(str, (tmp_path, *SOURCE_ROOTS)))}
    with ExitStack() as undo:
        metrics = undo.enter_context(held_address())
        listens = f"--set=control.listen={address}", f"--set=metrics.listen={metrics}"
        words = "agent", f"--config={config}", *listens
        agent = undo.enter_context(
            spawn(*words, module="kvlane_tools.command_line.main", environment=listed)
        )
        undo.callback(agent.kill)
        assert any("serving at" in line for line in agent.stderr)
        control = undo.enter_context(closing(ControlClient(address)))
        wait_until(lambda: "greeter" in control.stats().conditions.get("disk_slow", ""))
        shown = json.loads(CliRunner().invoke(status, [address, "--json"]).stdout)
        assert shown["device_counters"]["greetings"] == shown["trouble"]["greetings"] == 3
        assert scrape(metrics).value("kvlane_greetings_total") == 3
        agent.send_signal(signal.SIGHUP)
        wait_until(lambda: "reconfigure" in steps.read_text())
        agent.terminate()
        assert agent.wait() == 0
    assert steps.read_text() == "open start greet reconfigure drain stop close "


def test_doctor_runs_the_checks_and_compares_the_addresses_of_a_listed_feature(
    monkeypatch, address
):
    def refuse():
        raise ConfigError("the greeting is missing; write one")

    class Greeter(Feature):
        checks = staticmethod(lambda _: [("greeting", refuse)])
        addresses = staticmethod(lambda _: {"greeter.listen": address})

    monkeypatch.setattr(features, "FEATURES", [Greeter])
    config = AgentConfig(control=ControlConfig(listen=address), device=LOOPBACK_NIC)
    machine = SimpleNamespace(config=config, agent_runs=False)
    found = [finding.found for finding in check_start(machine)]
    assert "the greeting is missing" in found
    assert any("greeter.listen and control.listen both" in each for each in found)
