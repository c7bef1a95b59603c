"""The first program of docs/conversations.md, and its commands, run as printed."""

import shlex

import pytest

from tests.support.agent_process import AgentProcess
from tests.support.conversations.chats import command
from tests.support.repository import ROOT, run_python

PAGE = (ROOT / "docs/conversations.md").read_text()


@pytest.mark.slow
def test_the_program_and_the_commands_run(tmp_path):
    with AgentProcess() as agent:
        program = PAGE.split("```python\n")[1].split("```")[0]
        done = run_python(["-c", program.replace("127.0.0.1:50057", agent.control)], cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        for line in (
            PAGE.partition("## By name")[2].split("```sh\n")[1].split("```")[0].splitlines()
        ):
            assert "user-42" in command(agent, *shlex.split(line, comments=True)[2:])
