"""A default agent spends nothing on what no host uses."""

import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import host_driver
from dpu_agent.config import AgentConfig
from dpu_agent.runtime.process import run_agent
from dpu_agent.security.cluster_key_file import add_key
from kvlane.base.settings.config import load_mapping
from kvlane.errors import ConfigError
from tests.support.driver.driver_calls import chain, payload

CAPACITY_BYTES = 512 << 20
SETTINGS = {
    "control": {"listen": "127.0.0.1:0"},
    "store": {"capacity_bytes": CAPACITY_BYTES},
    "data": {"workers": 2},
}


def beside_an_agent(check, **settings):
    """Run an agent in this thread, and ``check(address)`` in another."""

    def check_and_stop(address):
        try:
            check(address)
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    with ThreadPoolExecutor(1) as pool:
        checks = []
        code = run_agent(
            load_mapping(AgentConfig, SETTINGS | settings),
            announce=lambda ready: checks.append(pool.submit(check_and_stop, ready.control)),
        )
        checks[0].result()
    assert code == 0


def connect(address, transports):
    config = host_driver.DriverConfig(transports=transports, staging_bytes=1 << 20)
    return host_driver.connect_sync(address, config=config)


def lane_threads():
    return {each for each in threading.enumerate() if each.name == "kvlane-data"}


def resident_bytes():
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")


@pytest.mark.slow
@pytest.mark.parametrize("is_node", [False, True])
def test_a_lane_runs_only_from_its_first_session_on(is_node, tmp_path):
    before = lane_threads()
    add_key(keys_file := tmp_path / "keys")
    cluster = {"listen": "127.0.0.1:0", "key_file": str(keys_file)} if is_node else {}

    def check(address):
        assert not lane_threads() - before
        with connect(address, "tcp") as writer:
            assert len(lane_threads() - before) == 1
            keys, blocks = chain(writer, 2), payload(2, 4096)
            writer.store(keys, blocks)
            with connect(address, "shm") as reader:
                assert len(lane_threads() - before) == 2
                found = reader.alloc(blocks.nbytes).reshape(blocks.shape)
                reader.retrieve(keys, found)
                assert (found == blocks).all()

    beside_an_agent(check, cluster=cluster)
    assert not lane_threads() - before


@pytest.mark.slow
def test_an_idle_agent_has_no_emulated_nic_and_leaves_its_store_untouched():
    before_bytes = resident_bytes()

    def check(address):
        assert resident_bytes() - before_bytes < CAPACITY_BYTES // 2
        with pytest.raises(ConfigError, match="the agent serves shm, tcp;"):
            connect(address, "udp")

    beside_an_agent(check)
