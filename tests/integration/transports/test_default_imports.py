"""A default host and a default agent load nothing of the emulator."""

import json
import subprocess
import sys

import pytest

from tests.support.repository import run_python

NOTING = """
import sys
class Noting:
    @staticmethod
    def find_spec(name, *_):
        if name.partition(".")[0] == "emulator":
            print("loads", name, file=sys.stderr, flush=True)
sys.meta_path.insert(0, Noting)
"""
AGENT = NOTING + "from kvlane_tools.command_line.main import main; main()"
HOST = (
    NOTING
    + """
import json, host_driver
config = host_driver.DriverConfig(**json.loads(sys.argv[2]))
with host_driver.connect_sync(sys.argv[1], config=config) as dpu:
    assert dpu.store([bytes(range(32))], [b"block"]).ok.all()
    assert dpu.get(bytes(range(32))) == b"block"
    print(dpu.transport)
"""
)


def logs_of(folder, options, **config):
    """Return the transport, and the logs of the host and of the agent."""
    command = [sys.executable, "-c", AGENT, "agent", "--config=/dev/null", "--listen=127.0.0.1:0"]
    command += ["--capacity=16MiB", "--ready-json", *options]
    with (
        (log := folder / "agent.log").open("w") as stderr,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr) as agent,
    ):
        try:
            target = json.loads(agent.stdout.readline())["control"]
            host = run_python(["-c", HOST, target, json.dumps(config)], cwd=folder)
        finally:
            agent.terminate()
    assert host.returncode == 0, host.stderr
    return host.stdout, host.stderr, log.read_text()


def test_a_default_host_and_agent_load_no_emulator(tmp_path):
    transport, *logs = logs_of(tmp_path, [])
    assert "shm" in transport
    assert not any("loads emulator" in log for log in logs)


@pytest.mark.slow
def test_the_check_sees_the_emulator_below_the_pcie_link(tmp_path):
    link = "--set=device.options={link: pcie}"
    transport, *logs = logs_of(tmp_path, [link], device_options={"link": "pcie"})
    assert "shm" in transport
    assert all("loads emulator" in log for log in logs)
