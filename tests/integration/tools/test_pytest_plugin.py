"""The fixtures in a foreign project that has its own package ``emulator``, and their objects."""

from __future__ import annotations

import os
import re
import runpy
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from emulator.link.calls import CompiledLink
from emulator.scapy import read_capture
from kvlane.errors import AgentUnreachableError, ConfigError, DeadlineError
from kvlane_tools.testing.agents import AgentUnderTest, ClusterUnderTest
from kvlane_tools.testing.devices import RdmaDevices
from kvlane_tools.testing.programs import ProgramFailedError, StartedProgram
from kvlane_tools.testing.workspace import FixtureWorkspace
from tests.support.process_ends import has_ended
from tests.support.rdma.verbs_checks import require_headers
from tests.support.repository import ROOT, run_python
from tests.support.requirements import lacking
from tests.support.waiting import wait_until
from tests.warm.sample_project import SAMPLE


def run_project(folder: Path, source: str) -> subprocess.CompletedProcess[str]:
    (folder / "emulator").mkdir()
    (folder / "emulator" / "__init__.py").write_text("THEIRS = True\n")
    (folder / "test_theirs.py").write_text(f"import emulator, os, pytest, sys\n{source}")
    options = ["-pkvlane_tools.pytest_plugin", "--strict-markers", "-Werror", "--basetemp=a b"]
    alone = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return run_python(["-m", "pytest", *options], cwd=folder, env=alone)


@pytest.fixture
def workspace(tmp_path: Path) -> Iterator[FixtureWorkspace]:
    with closing(FixtureWorkspace(tmp_path)) as made:
        yield made


def test_loading_the_plugin_and_the_launcher_imports_nothing_slow(tmp_path: Path) -> None:
    slow = {"numba", "numpy", "grpc", "host_driver"}
    source = f"def test(_kvlane_launcher): assert not {slow} & set(sys.modules)"
    assert "1 passed" in run_project(tmp_path, source).stdout


FAILING = """
pytestmark = pytest.mark.rdma_devices(devices=1, name="far")

@pytest.mark.rdma_devices(name="near")
def test_fails(rdma_devices, dpu):
    assert [device.name for device in rdma_devices] == ["near0"] and emulator.THEIRS
    assert "libibverbs" in os.environ["LD_PRELOAD"]
    rdma_devices.run("expr", 4000, "+", 711)
    assert dpu.match([bytes(32)]) == 1

@pytest.mark.xfail
def test_expected(rdma_devices): assert False

def test_after(): assert "KVLANE_VERBS_SOCKET" not in os.environ
"""


@pytest.mark.slow
def test_the_sample_passes_and_only_a_failure_leaves_evidence(tmp_path: Path) -> None:
    require_headers()
    shutil.copytree(SAMPLE, tmp_path, dirs_exist_ok=True)
    report = run_project(tmp_path, FAILING).stdout
    assert "1 failed, 5 passed, 1 xfailed in" in report, report
    assert "\n4711\n" in report
    assert "kvlane: log of the agent" in report
    (kept,) = (tmp_path / "a b").glob("kvlane-*")
    _, of_agent = map(Path, re.findall(r"^/.*\.pcapng$", report, re.M))
    assert of_agent.parent == kept
    assert read_capture(of_agent)


KILLED = """
def test(rdma_devices, kvlane_agent, kvlane_cluster, _kvlane_launcher):
    (member,) = kvlane_cluster(1).agents
    shell = rdma_devices.start("sh", "-c", "sleep 200 & echo $!; wait").wait_for_output("\\n")
    pids = [shell.output, shell.process.pid, kvlane_agent.pid, member.process.pid]
    pids.append(_kvlane_launcher._template[0].pid)
    with open("pids", "w") as file:
        print(*pids, file=file)
    os.kill(os.getpid(), 9)
"""


@pytest.mark.slow
def test_a_killed_pytest_leaves_nothing(tmp_path: Path) -> None:
    require_headers()
    done = run_project(tmp_path, KILLED)
    assert done.returncode == -signal.SIGKILL, done.stdout
    assert [has_ended(int(pid)) for pid in (tmp_path / "pids").read_text().split()] == [True] * 5
    wait_until(lambda: not os.listdir(tmp_path / "a b"), 60)


@pytest.mark.slow
def test_faults_and_captures_change_while_programs_run(workspace: FixtureWorkspace) -> None:
    require_headers()
    if not shutil.which("ibv_rc_pingpong"):
        lacking("install ibverbs-utils")
    devices = RdmaDevices(workspace, capture_packets=20)
    first, second = devices
    port = devices.free_port()
    command = ("ibv_rc_pingpong", "-g0", "-e", "-n", 1 << 30, "-p", port, "-d")
    devices.start(*command, first.name).wait_for_port(port)
    client = devices.start(*command, second.name, "127.0.0.1")
    wait_until(lambda: isinstance(devices.server.ports[0].nic.link, CompiledLink), 60)
    assert len(read_capture(first.capture)) == 20
    first.set_faults("drop=0.02")
    wait_until(lambda: first.counters()["link_dropped_sending"], 60)
    first.set_faults("")
    later = first.start_capture(30)
    wait_until(lambda: len(read_capture(later)) == 30, 60)
    assert first.counters()["link_dropped_sending"]
    assert client.returncode is None


@pytest.mark.slow
def test_the_examples_of_the_manual_run(workspace: FixtureWorkspace, tmp_path: Path) -> None:
    require_headers()
    if not shutil.which("ibv_rc_pingpong"):
        lacking("install ibverbs-utils")
    examples = re.findall("```python(.*?)```", (ROOT / "docs" / "testing.md").read_text(), re.S)
    (tmp_path / "manual.py").write_text("".join(examples))
    runpy.run_path(str(tmp_path / "manual.py"))["test_pingpong"](RdmaDevices(workspace))


def test_programs_report_how_they_fail(workspace: FixtureWorkspace) -> None:
    failing = StartedProgram(workspace, ["sh", "-c", "sleep 200 & echo $!; exit 3"])
    with pytest.raises(ProgramFailedError, match="status 3 before it printed 'ready'"):
        failing.wait_for_output("ready")
    with pytest.raises(ProgramFailedError, match="status 3;"):
        failing.wait()
    assert has_ended(int(failing.output))
    with pytest.raises(DeadlineError, match="`sleep 200` has not ended"):
        StartedProgram(workspace, ["sleep", 200]).wait(0)
    with pytest.raises(ConfigError, match="pass each word"):
        StartedProgram(workspace, [["ls", "-l"]])


def test_usual_slips_with_programs_are_harmless_or_named(workspace: FixtureWorkspace) -> None:
    require_headers()
    devices = RdmaDevices(workspace, devices=1)
    assert devices.run("printenv", "N", env={"N": 7}, start_new_session=True).output == "7\n"
    with pytest.raises(ConfigError, match="'ls -l' does not exist"):
        devices.run("ls -l")
    devices.start("cat", stdin=subprocess.PIPE).process.stdin.write(b"never flushed")
    workspace.undo.close()


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


@pytest.mark.slow
def test_members_share_a_template_until_the_variables_change(
    workspace: FixtureWorkspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = ClusterUnderTest(workspace, 2)
    first, second = (agent.process for agent in cluster.agents)
    (template,) = {parent_of(parent_of(each.pid)) for each in (first, second)}
    assert len(os.listdir(f"/proc/{template}/task")) == 1
    monkeypatch.setenv("THEIRS", "new")
    assert b"THEIRS=new" in Path(f"/proc/{cluster.add().process.pid}/environ").read_bytes()
    assert has_ended(template)
    cluster.settle()
    first.terminate()
    assert first.wait() == 0
    second.kill()
    assert second.wait() == -signal.SIGKILL


def test_a_template_that_cannot_start_is_reported(
    workspace: FixtureWorkspace, tmp_path: Path
) -> None:
    with (tmp_path / "log").open("wb") as log, pytest.raises(AgentUnreachableError, match="starts"):
        workspace.launcher.launch([], log, {"PYTHONHASHSEED": "no number"})


@pytest.mark.slow
def test_no_port_is_given_twice(workspace: FixtureWorkspace) -> None:
    assert len({workspace.free_port() for _ in range(300)}) == 300


@pytest.mark.slow
def test_the_driver_follows_its_agent_onto_the_pcie_link(workspace: FixtureWorkspace) -> None:
    agent = AgentUnderTest(workspace, link="pcie")
    assert agent.capture is None
    assert agent.connect().store([bytes(32)], [b"block"]).ok.all()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options", "named"),
    [
        (RdmaDevices, {"device": 3}, "device"),
        (RdmaDevices, {"faults": "drop=2"}, "probability"),
        (AgentUnderTest, {"capture_packets": -1}, "capture_packets"),
        (AgentUnderTest, {"capacty": 1}, "capacty"),
        (AgentUnderTest, {"store.nonsense": 1}, "store.nonsense"),
        (ClusterUnderTest, {"n": 0}, "from 1 on"),
    ],
)
def test_bad_options_are_named(
    workspace: FixtureWorkspace, kind: type, options: dict[str, object], named: str
) -> None:
    with pytest.raises(ConfigError, match=named):
        kind(workspace, **options)
