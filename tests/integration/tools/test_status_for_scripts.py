"""``kvlane status --wait`` returns when an agent serves, and a mistyped command gets a hint."""

import pytest

import host_driver
from tests.support.agent.replays import kvlane
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import cluster_of, command, files_in
from tests.support.ports import held_address
from tests.support.waiting import wait_until


def test_a_mistyped_command_gets_a_suggestion():
    assert "Did you mean 'status'?" in kvlane("stauts", exit_code=2).stderr
    assert "Did you mean" not in kvlane("fly", exit_code=2).stderr


@pytest.mark.slow
def test_the_wait_for_an_absent_agent_ends_with_an_error():
    with held_address() as target:
        result = kvlane("status", target, "--wait", "--timeout-s=1", exit_code=2)
    assert "takes no sessions after 1 s" in result.stderr


@pytest.mark.slow
def test_the_wait_shows_a_condition_that_the_start_has_found(tmp_path):
    options = "--capacity=4MiB", f"--nvme={tmp_path}", "--nvme-capacity=64MiB"
    with AgentProcess(*options) as agent, host_driver.connect_sync(agent.control) as dpu:
        assert dpu.store([bytes(32)], [b"block"], persistent=True).ok.all()
    for segment in tmp_path.glob("segment-*"):
        segment.unlink()
    with AgentProcess(*options) as agent:
        assert "files_damaged" in kvlane("status", agent.control, "--wait").stdout


@pytest.mark.slow
def test_the_wait_for_a_fenced_node_ends_when_it_is_admitted(tmp_path):
    folders = [files_in(tmp_path / name) for name in "ab"]
    with cluster_of(0) as cluster:
        sound, forgotten = cluster.add_together(folders)
        cluster.settle()
        forgotten.process.terminate()
        assert forgotten.process.wait() == 0
        cluster.settle()
        command(sound, "forget", forgotten.address)
        fenced = cluster.add(*folders[1])
        kvlane("status", fenced.control, "--wait", "--timeout-s=2", exit_code=2)
        wait_until(lambda: "fenced, takes no" in kvlane("status", fenced.control).stdout)
        command(fenced, "drop")
        assert "serving" in kvlane("status", fenced.control, "--wait").stdout
