"""The agent counts the blocks that engines drop, and its status shows them."""

from __future__ import annotations

from contextlib import closing

from click.testing import CliRunner

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.nonfinite import NonfiniteDrops
from kvlane.namespace import Namespace
from kvlane_tools.command_line.status import status
from tests.support.agent_process import AgentProcess


def test_status_shows_the_drops_of_all_engines_and_a_lost_agent_raises_nothing():
    with AgentProcess() as agent:
        for blocks in (3, 4):
            with closing(AgentLink(agent.control, Namespace(model="m"), wait_s=None)) as link:
                NonfiniteDrops(link.report_nonfinite).add(blocks)
                link.report_drops(refused_without_plugin=1)  # the close follows at once
        shown = " ".join(CliRunner().invoke(status, [agent.control]).output.split())
        assert "nonfinite_blocks 7" in shown
        assert "refused_without_plugin 2" in shown
        with closing(AgentLink(agent.control, Namespace(model="m"), wait_s=None)) as link:
            agent.process.kill()
            link.report_nonfinite(1)
