"""C programs see the states, events and completions of injected device faults."""

import os
import subprocess
import sys
import time

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from kvlane.errors import ConfigError
from tests.support.programs import environment
from tests.support.rdma.verbs_checks import build_program
from tests.support.waiting import wait_until

PLANS = {
    "flap": "port_down@post_send:1,port_up@post_send:2",
    "gid": "gid_change@post_send:1",
    "fatal": "device_fatal@post_send:1",
    "qp": "qp_fatal@post_send:2",
    "peer": "qp_fatal@post_send:1",
    "status": "wc_error=REM_OP_ERR@post_send:3",
    "batch": "wc_error=IBV_WC_GENERAL_ERR@post_send:2",
    "calls": "fail=ENOMEM@reg_mr:3,fail=EIO@poll_cq:1,fail=EPERM@post_recv:1,"
    "fail=EAGAIN@post_send:1,fail=EBUSY@ibv_destroy_qp:1",
}
SLOW = pytest.mark.slow


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return build_program("device_faults", tmp_path_factory.mktemp("faults"))


def run(server, *words):
    options = {"env": server.environment(os.environ), "stdout": subprocess.PIPE, "timeout": 120}
    return subprocess.run(words, check=True, **options).stdout


@pytest.mark.parametrize("name", [pytest.param(n, marks=() if n == "qp" else SLOW) for n in PLANS])
@pytest.mark.parametrize(
    "more",
    [
        {},
        pytest.param({"like": "connectx"}, marks=SLOW),
        pytest.param({"faults": "reorder=0.05,dup=0.05,"}, marks=SLOW),
    ],
)
def test_a_fault_shows_as_on_a_card_and_is_no_mistake(program, name, more):
    device = "mlx5_0" if "like" in more else "kvlane0"
    plan = ",".join(f"{device}/{item}" for item in PLANS[name].split(","))
    config = FabricConfig(devices=2, **more | {"faults": more.get("faults", "") + plan})
    with DeviceServer(config) as server:
        run(server, program, "reset" if (name, device) == ("fatal", "mlx5_0") else name)
    assert not server.use().never_injected
    assert server.findings.as_mapping()["findings"] == []


@SLOW
def test_a_test_takes_a_port_down_and_up_while_its_program_runs(program, rdma_devices):
    ours, theirs = os.pipe()
    with open(ours, "rb") as answers, open(theirs, "wb", buffering=0) as tell:
        started = rdma_devices.start(program, "outage", stdin=answers)
        for count, fault in enumerate(("port_down", "port_up@10ms"), 1):
            started.wait_for_output("ready\n" * count)
            rdma_devices[0].set_faults(fault)
            tell.write(b"x")
        started.wait()
    assert rdma_devices[0].injected == ["port_down", "port_up@10ms"]
    assert rdma_devices[1].injected == rdma_devices.findings() == []


@SLOW
@pytest.mark.parametrize("faults", ["port_down,port_up", "qp_fatal@create_qp:3", "device_fatal"])
def test_a_fault_hides_no_later_mistake(program, faults):
    with DeviceServer(FabricConfig(faults=faults)) as server:
        run(server, program, "mistake")
    assert not server.use().never_injected
    assert [each["kind"] for each in server.findings.as_mapping()["findings"]] == ["no_peer"]


@SLOW
@pytest.mark.parametrize("like", ["soft-roce", "connectx"])
def test_librdmacm_gives_a_new_id_a_new_context_after_a_fatal_error(tmp_path, like):
    program = build_program("cm_after_fatal", tmp_path, "-lrdmacm")
    with DeviceServer(FabricConfig(like=like, faults="device_fatal@create_cq:1")) as server:
        run(server, program)


@SLOW
def test_a_device_refuses_the_faults_of_another(rdma_devices):
    with pytest.raises(ConfigError, match="another device; use kvlane0"):
        rdma_devices[0].set_faults("kvlane1/port_down")
    rdma_devices.set_faults("kvlane1/port_down")
    assert [device.injected for device in rdma_devices] == [[], ["kvlane1/port_down"]]


@SLOW
def test_the_seed_chooses_the_call_of_a_range(program):
    def refused_send(seed):
        with DeviceServer(FabricConfig(faults="fail=EIO@post_send:5-300", seed=seed)) as server:
            return int(run(server, program, "count"))

    numbers = [refused_send(seed) for seed in (1, 1, 2, 3)]
    assert numbers[0] == numbers[1]
    assert len(set(numbers)) > 1
    assert all(5 <= number <= 300 for number in numbers)


@SLOW
def test_a_stall_delays_its_call(program):
    with DeviceServer(FabricConfig(faults="stall_ms=700@create_qp:2")) as server:
        start_s = time.monotonic()
        run(server, program, "none")
        assert time.monotonic() - start_s >= 0.7


@SLOW
def test_a_stall_does_not_delay_the_end_of_a_run(program):
    with DeviceServer(FabricConfig(faults="stall_ms=600000@reg_mr:1")) as server:
        process = subprocess.Popen([program, "none"], env=server.environment(os.environ))
        wait_until(lambda: not server.use().never_injected, 120)
    assert process.wait(120) == 1


@SLOW
def test_a_run_names_the_faults_that_happened_and_those_that_did_not(program):
    faults = "--faults=qp_fatal@post_send:2,fail=EIO@reg_mr:99"
    words = [sys.executable, "-m", "host_driver.cli.main", "run", faults, program, "qp"]
    done = subprocess.run(words, env=environment(), capture_output=True, text=True, check=True)
    assert done.stderr.splitlines()[:2] == [
        "kvlane: injected qp_fatal@post_send:2 (kvlane0, call 2)",
        "kvlane: never injected: fail=EIO@reg_mr:99",
    ]
