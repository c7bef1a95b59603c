"""The agent counts the blocks that engines drop for NaN, and its status shows them."""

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
                NonfiniteDrops(link.report_nonfinite).add(blocks)  # the close follows at once
        shown = CliRunner().invoke(status, [agent.control]).output
        assert "nonfinite_blocks 7" in " ".join(shown.split())
        with closing(AgentLink(agent.control, Namespace(model="m"), wait_s=None)) as link:
            agent.process.kill()
            link.report_nonfinite(1)
