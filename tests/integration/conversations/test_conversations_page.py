"""The manual's program for conversations, and its commands, run as printed."""

import shlex

import pytest

from tests.support.agent_process import AgentProcess
from tests.support.conversations.chats import command
from tests.support.documents import section
from tests.support.repository import ROOT, run_python

PAGE = section((ROOT / "docs/python-api.md").read_text(), "Conversations")


@pytest.mark.slow
def test_the_program_and_the_commands_run(tmp_path):
    with AgentProcess() as agent:
        program = PAGE.split("```python\n")[1].split("```")[0]
        done = run_python(["-c", program.replace("emulated:", agent.control)], cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        for line in PAGE.split("```sh\n")[1].split("```")[0].splitlines():
            assert "user-42" in command(agent, *shlex.split(line, comments=True)[2:])
