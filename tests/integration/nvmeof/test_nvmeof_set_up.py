"""The NVMe target connects queue pairs and registers buffers beside its lanes."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from emulator.cm import listener
from kvlane.errors import KvlaneError
from kvlane_tools.nvme_host import NvmeHost
from tests.support.agent_process import AgentProcess, spawn
from tests.support.conversations.chats import stats
from tests.support.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


class WatchedAgent(AgentProcess):
    def _spawn(self, arguments, log):
        self._log = log
        return spawn(
            *arguments, module="tests.support.nvmeof.watched_verbs", environment=self._environment
        )


@pytest.fixture
def agent(tmp_path):
    options = "--nvmeof=rdma://127.0.0.1:0", "--capacity=256MiB"
    with WatchedAgent(*options, environment={"VERBS_FOLDER": str(tmp_path)}) as agent:
        yield agent


def log_of(agent):
    status, _, log = agent.end()
    assert (status, "Traceback" in log) == (0, False), log
    return log


def counter(agent, name):
    return stats(agent).device_counters[name]


def test_no_nvme_lane_connects_or_registers(agent):
    with NvmeHost(agent.nvmeof[0]) as host:
        for nbytes in 1, 1 << 16, 1 << 22:
            host.store(b"key", value := bytes([7]) * nbytes)
            assert host.retrieve(b"key")[0] == value
        assert host.list_keys() == [b"key"]
    verbs = set(re.findall(r"^verb (\S+) (\S+)$", log_of(agent), re.MULTILINE))
    beside = {name for name, thread in verbs if thread == "kvlane-set-up"}
    assert beside >= {"register", "create_qp", "connect"}
    assert "kvlane-data" not in {thread for _, thread in verbs}


def test_a_hanging_connection_delays_no_other_host(agent, tmp_path):
    with NvmeHost(agent.nvmeof[0]) as host, ThreadPoolExecutor(1) as thread, ExitStack() as undo:
        (tmp_path / "hold").touch()
        undo.callback((tmp_path / "hold").unlink, missing_ok=True)
        second = thread.submit(NvmeHost, agent.nvmeof[0])
        wait_until((tmp_path / "held").exists)
        host.store(b"key", value := bytes([7]) * (1 << 20))
        (tmp_path / "hold").unlink()
        with second.result(PATIENCE_S) as other:
            assert other.retrieve(b"key")[0] == value
    log_of(agent)


def test_a_host_that_gives_up_during_its_set_up_leaves_no_connection(agent, tmp_path, monkeypatch):
    hold, held = tmp_path / "hold", tmp_path / "held"
    abandon = listener.CmPort.abandon

    def give_up(port, comm_id):
        wait_until(held.exists)
        abandon(port, comm_id)
        port.device.progress()  # which sends the REJ

    hold.touch()
    with monkeypatch.context() as patch:
        patch.setattr(listener, "_DIAL_S", 0.1)
        patch.setattr(listener.CmPort, "abandon", give_up)
        with pytest.raises(KvlaneError, match="takes no connection"):
            NvmeHost(agent.nvmeof[0])
    held.unlink()
    with ThreadPoolExecutor(1) as thread:
        second = thread.submit(NvmeHost, agent.nvmeof[0])
        wait_until(held.exists)  # the agent has taken the earlier REJ too
        hold.unlink()
        with second.result(PATIENCE_S) as host:
            assert not host.exist(b"key")
    wait_until(lambda: counter(agent, "nvmeof_failed_connections") == 1)
    wait_until(lambda: counter(agent, "nvmeof_connections") == 0)
    log_of(agent)
