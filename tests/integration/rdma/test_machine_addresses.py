"""A device of ``kvlane run`` has the machine's addresses: as GIDs, in sysfs and for librdmacm."""

import json
import os
import shutil
import subprocess
import sys
from ipaddress import ip_address

import pytest

from emulator.devices.config import FabricConfig
from emulator.devices.device_addresses import Address, DeviceAddresses
from emulator.ibverbs.server import DeviceServer
from emulator.link.addressing import VirtualAddressing
from emulator.wire.gid import gid_ip, gid_of_halves
from kvlane.limits import MAX_DEVICE_ADDRESSES
from tests.support.programs import environment
from tests.support.rdma.verbs_checks import require_headers
from tests.support.requirements import lacking

OWN = gid_of_halves(*VirtualAddressing().endpoint(("127.0.0.1", 4791))[:2])
MACHINE = [
    Address(ip_address(ip), interface)
    for ip, interface in [("10.0.0.1", "a"), ("10.1.0.1", "b"), ("10.2.0.1", "c"), ("fd00::1", "a")]
]
NETWORK = """
ip link set lo up
ip link add near type veth peer name far
ip address add 192.0.2.7/24 dev near
ip address add fd77::7/64 dev near nodad
ip link set near up
ip link set far up
exec "$@"
"""
JOB = r"""
interface=$(rdma link show | grep 'state ACTIVE physical_state LINK_UP' | cut -d' ' -f8)
cd /sys/class/infiniband/*/
test "$interface" = near -a "$(cat ports/1/gid_attrs/ndevs/0)" = near -a -d device/net/near
port=7100
for pair in 192.0.2.7=192.0.2.7 0.0.0.0=192.0.2.7 127.0.1.1=127.0.1.1 ::1=::1 ::=fd77::7; do
    port=$((port + 1))
    rping -s -a "${pair%=*}" -p $port -C 3 -V &
    until grep -qs . "$TMPDIR"/kvlane-cm-*/*-$port; do sleep 0.05; done
    rping -c -a "${pair#*=}" -p $port -C 3 -V
    wait $!
done
if rping -s -a 192.0.2.8; then exit 1; fi
gid=$(grep -l ffff:c000:0207 ports/1/gids/* | tail -n 1)
ibv_rc_pingpong -g "${gid##*/}" -n 10 &
until ss -Hltn | grep -q 18515; do sleep 0.05; done
ibv_rc_pingpong -g "${gid##*/}" -n 10 192.0.2.7
wait $!
"""


def shown(index, machine=MACHINE, **options):
    addresses = DeviceAddresses.of(FabricConfig(**options), index, [OWN], machine)
    return addresses.interface, [str(gid_ip(row.gid)) for row in addresses.rows[1:]]


def test_the_first_and_the_last_gids_are_the_devices_own():
    own = "127.129.18.183"
    assert shown(0) == ("a", [own, "10.0.0.1", "fd00::1", "10.1.0.1", "10.2.0.1", own])
    assert shown(0, []) == ("lo", [own])


def test_each_address_belongs_to_one_device():
    assert [shown(index, devices=2)[1][1:-1] for index in (0, 1)] == [
        ["10.0.0.1", "fd00::1", "10.2.0.1"],
        ["10.1.0.1"],
    ]
    assert shown(3, devices=4) == ("a", ["127.129.18.183"])


def test_the_interface_of_the_listening_address_comes_first():
    assert shown(0, listen="10.1.0.1:0")[0] == "b"
    assert shown(0, listen="10.2.0.1:4791", addressing="ipv4") == ("c", [])


def test_a_device_that_other_machines_reach_shows_only_its_own_gid():
    gid = gid_of_halves(*VirtualAddressing().endpoint(("10.0.0.1", 4791))[:2])
    addresses = DeviceAddresses.of(FabricConfig(listen="10.0.0.1:4791"), 0, [gid], MACHINE)
    assert [row.gid for row in addresses.rows] == [gid]
    assert ip_address("10.1.0.1") in addresses.ips


def test_a_device_takes_a_limited_number_of_addresses():
    many = [Address(ip_address("10.0.0.1") + number, "a") for number in range(500)]
    assert len(shown(0, many)[1]) == MAX_DEVICE_ADDRESSES + 2


def test_connectx_has_its_ipv4_gid_for_roce_v2_at_index_3():
    rows = DeviceAddresses.of(FabricConfig(like="connectx"), 0, [OWN], MACHINE).rows
    kinds = [(gid_ip(row.gid).version, row.is_roce_v2) for row in rows[:4]]
    assert kinds == [(6, False), (6, True), (4, False), (4, True)]


def test_rdma_lists_devices_and_refuses_the_rest():
    require_headers()
    with DeviceServer(FabricConfig(devices=2, faults="kvlane1/port_down")) as server:

        def rdma(words):
            env = server.environment(os.environ)
            return subprocess.run(["rdma", *words.split()], env=env, capture_output=True, text=True)

        links = json.loads(rdma("-d -j link show").stdout)
        assert [(each["ifname"], each["state"]) for each in links] == [
            ("kvlane0", "ACTIVE"),
            ("kvlane1", "DOWN"),
        ]
        assert rdma("link show kvlane1/1").stdout.startswith("link kvlane1/1 state DOWN ")
        assert rdma("dev").stdout.count("node_type ca") == 2
        for words in "link show rxe0", "link show ../lock", "link add rxe0", "":
            done = rdma(words)
            assert (done.returncode, done.stdout, len(done.stderr.splitlines())) == (1, "", 1)


@pytest.mark.slow
@pytest.mark.parametrize("like", ["soft-roce", "connectx"])
def test_a_job_written_for_soft_roce_runs_unchanged(like, tmp_path):
    require_headers()
    if not all(map(shutil.which, ("rping", "ibv_rc_pingpong", "ss", "unshare"))):
        lacking("install rdmacm-utils, ibverbs-utils, iproute2 and util-linux")
    if subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode:
        lacking("run the tests as root, with CAP_SYS_ADMIN and CAP_NET_ADMIN")
    run = [
        sys.executable,
        "-m",
        "host_driver.cli.main",
        "run",
        "--like",
        like,
        "--error-exitcode=9",
    ]
    words = ["unshare", "--net", "sh", "-ec", NETWORK, "sh", *run, "sh", "-ec", JOB]
    env = environment() | {"TMPDIR": str(tmp_path)}
    done = subprocess.run(words, env=env, capture_output=True, text=True, timeout=200)
    assert (done.returncode, done.stdout.count("10 iters")) == (0, 2), done.stderr
