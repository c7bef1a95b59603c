"""NVMe/RDMA hosts connect again after a reset that meets a set-up, and find their values."""

import os
from contextlib import closing, suppress
from random import Random

import pytest

from host_driver.control import ControlClient
from kvlane.errors import KvlaneError
from kvlane_tools.nvme_host import NvmeHost
from kvlane_tools.ports import reserved_port
from tests.integration.agent.test_waiting_start import agent_with, ready_line
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.rdma_devices(like="connectx")]

VALUES = {b"%d" % nbytes: Random(nbytes).randbytes(nbytes) for nbytes in (1, 70_000, 1 << 20)}


@pytest.mark.parametrize(
    "moment", ["reg_mr:1", "reg_mr:2", "create_qp:1", "modify_qp:2", "post_recv:1"]
)
def test_a_reset_during_a_set_up_costs_only_that_connection(tmp_path, rdma_devices, moment):
    with reserved_port() as port:
        listen = f"rdma://127.0.0.1:{port}"
        settings = "device.verbs=ibverbs", "device.transports=tcp", f"nvmeof.listen={listen}"
        with (
            agent_with(log := tmp_path / "log", *settings) as agent,
            closing(ControlClient(ready_line(agent)["control"])) as operator,
        ):

            def has_no_connection():
                return operator.stats().device_counters["nvmeof_connections"] == 0

            with NvmeHost(listen) as host:
                for key, value in VALUES.items():
                    host.store(key, value)
            wait_until(has_no_connection)
            rdma_devices[0].set_faults(f"device_fatal@{moment}")
            with pytest.raises(KvlaneError):
                NvmeHost(listen)
            wait_until(lambda: "mlx5_0 port 1 is open" in log.read_text())
            with NvmeHost(listen) as host:
                for key, value in VALUES.items():
                    assert host.retrieve(key)[0] == value
                    host.store(key, value[::-1])
                    assert host.retrieve(key)[0] == value[::-1]
            wait_until(has_no_connection)
    assert "Traceback" not in log.read_text()


def test_resets_leave_the_agent_no_descriptor_of_the_card(tmp_path, rdma_devices):
    def descriptors_of_cards():
        folder, targets = f"/proc/{agent.pid}/fd", []
        for name in os.listdir(folder):
            with suppress(FileNotFoundError):
                targets.append(os.readlink(f"{folder}/{name}"))
        return sum(each.startswith(("pipe:", "/memfd:kvlane-verbs")) for each in targets)

    with reserved_port() as port:
        settings = "device.verbs=ibverbs", f"nvmeof.listen=rdma://127.0.0.1:{port}"
        with agent_with(log := tmp_path / "log", *settings) as agent:
            ready_line(agent)
            before = descriptors_of_cards()
            for count in 1, 2:
                rdma_devices[0].set_faults("device_fatal")
                wait_until(lambda n=count: log.read_text().count("port 1 is open\n") >= n)
                wait_until(lambda: descriptors_of_cards() <= before)
