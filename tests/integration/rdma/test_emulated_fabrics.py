"""C programs see InfiniBand ports, separate networks, and devices that go and return."""

import json
import os
import subprocess
import sys

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from tests.support.programs import environment
from tests.support.rdma.verbs_checks import build_program
from tests.support.waiting import wait_until

SLOW = pytest.mark.slow
TEN = "a,a,a,a,a,a,a,a,a,b"


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return build_program("fabrics", tmp_path_factory.mktemp("fabrics"), "-pthread", "-lrdmacm")


def findings_of(program, name, **options):
    with DeviceServer(FabricConfig(**{"devices": 2, **options})) as server:
        subprocess.run([program, name], env=server.environment(os.environ), check=True, timeout=120)
    assert not server.use().never_injected
    return [each["kind"] for each in server.findings.as_mapping()["findings"]]


@pytest.mark.parametrize(
    "more",
    [
        {},
        pytest.param({"like": "connectx"}, marks=SLOW),
        pytest.param({"faults": "gid_change,port_down,port_up@create_qp:1"}, marks=SLOW),
    ],
)
def test_an_infiniband_port_connects_by_lid(program, more):
    kinds = findings_of(program, "attributes", link_layer="infiniband", **more)
    assert kinds == ["refused_call"]  # it tries a P_Key and a service level beyond their ranges


@SLOW
@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("partition", "peer_mismatch"),
        ("lid", "no_peer"),
        ("no_lid", "no_answer"),
        ("gid", "no_answer"),
    ],
)
def test_a_wrong_infiniband_path_shows_only_in_a_send(program, name, kind):
    assert findings_of(program, name, link_layer="infiniband") == [kind]


@SLOW
def test_a_datagram_names_the_lid_of_its_sender(program):
    assert findings_of(program, "reply", link_layer="infiniband") == []


@SLOW
@pytest.mark.parametrize("like", ["soft-roce", "connectx"])
@pytest.mark.parametrize(("link_layer", "kinds"), [("ethernet", []), ("infiniband", ["no_answer"])])
def test_devices_reach_only_their_network(program, like, link_layer, kinds):
    options = {"devices": 10, "networks": TEN, "like": like, "link_layer": link_layer}
    assert findings_of(program, "networks", **options) == kinds


def test_the_wait_for_a_neighbour_delays_only_its_thread(program, monkeypatch):
    monkeypatch.setattr("emulator.ibverbs.requests.NEIGHBOUR_TIMEOUT_MS", 3_600_000)
    with DeviceServer(FabricConfig(devices=3, networks="a,a,b")) as server:
        env = server.environment(os.environ)
        process = subprocess.Popen([program, "meanwhile"], env=env, stdin=subprocess.PIPE)
        try:
            wait_until(server.findings.probes, 120)
            process.communicate(b"\n", timeout=120)
        finally:
            process.kill()
    assert process.wait() == 0


@SLOW
@pytest.mark.parametrize("link_layer", ["ethernet", "infiniband"])
def test_a_removed_device_is_gone_until_it_is_added(program, link_layer):
    faults = "kvlane0/device_remove@post_send:1,kvlane0/device_add@post_send:2"
    assert findings_of(program, "removal", link_layer=link_layer, faults=faults) == []


@SLOW
def test_a_device_may_come_late(rdma_devices):
    def listed():
        script = "ls /sys/class/infiniband; rdma link; rdma dev show kvlane0; ibv_devices"
        env = rdma_devices.server.environment(os.environ)
        done = subprocess.run(["sh", "-c", script], env=env, capture_output=True, text=True)
        return [done.stdout.count(device.name) for device in rdma_devices]

    before = listed()
    rdma_devices[0].set_faults("device_remove,port_down,port_up")
    assert listed() == [0, before[1]]
    rdma_devices[0].set_faults("device_add")
    assert listed() == before
    assert before[0] >= 3


@SLOW
def test_rdma_takes_its_options_at_any_place(rdma_devices):
    env = rdma_devices.server.environment(os.environ)

    def names(words):
        printed = subprocess.check_output(["rdma", *words.split()], env=env)
        return [each["ifname"] for each in json.loads(printed)]

    assert names("link show -j") == names("-j link") == ["kvlane0", "kvlane1"]
    assert names("dev -d show kvlane1 --json") == ["kvlane1"]


@SLOW
def test_sysfs_and_rdma_link_show_an_infiniband_port():
    files = "link_layer lid sm_lid pkeys/0 pkeys/1 gids/0 gid_attrs/types/0"
    script = f"cd /sys/class/infiniband/kvlane1/ports/1 && cat {files} && rdma link show kvlane1"
    options = ["--link-layer", "infiniband", "--devices", "2", "--networks", "a,b"]
    words = [sys.executable, "-m", "host_driver.cli.main", "run", *options, "sh", "-c", script]
    done = subprocess.run(words, env=environment(), capture_output=True, text=True, check=True)
    layer, lid, sm_lid, *pkeys, gid, kind, link = done.stdout.splitlines()
    assert (layer, sm_lid, pkeys, kind) == ("InfiniBand", "0x1", ["0xffff", "0x8001"], "IB/RoCE v1")
    assert gid.startswith("fe80:0000:0000:0000:")
    assert f" lid {int(lid, 16)} sm_lid 1 " in link
