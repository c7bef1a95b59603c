"""Replays and recordings against a running agent, through the command line."""

import json
import signal
import subprocess
from contextlib import contextmanager

from click.testing import CliRunner

from kvlane_tools.command_line.main import main
from tests.support.agent_process import LIMIT_S, spawn

BLOCK_BYTES = 4096


def kvlane(*words, exit_code=0, typed=None):
    """The result of a command in this process."""
    result = CliRunner().invoke(main, list(map(str, words)), input=typed)
    assert result.exit_code == exit_code, (result.output, result.exception)
    return result


def replay(agent, *words):
    """The figures of a replay with small blocks."""
    sizes = f"--target={agent.control}", f"--block-bytes={BLOCK_BYTES}"
    return json.loads(kvlane("replay", *words, *sizes, "--json").stdout)


def status_of(agent, *words):
    return json.loads(kvlane("status", agent.control, *words, "--json").stdout)


@contextmanager
def recording(agent, trace, *options, is_stopped=False):
    """Run ``kvlane record`` meanwhile, and end it with Ctrl-C. Gives a list for its messages.

    With ``is_stopped`` the command reads nothing until then.
    """
    arguments = "record", str(trace), agent.control, *options
    with spawn(*arguments, module="kvlane_tools.command_line.main") as process:
        try:
            messages = [process.stderr.readline()]
            assert messages[0].startswith("Recording"), messages[0] + process.stderr.read()
            if is_stopped:
                process.send_signal(signal.SIGSTOP)
            yield messages
            process.send_signal(signal.SIGINT)
            process.send_signal(signal.SIGCONT)
            messages += process.communicate(timeout=LIMIT_S)[1].splitlines()
        finally:
            process.kill()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, "record", stderr=messages)
