"""Each failed completion of a C program is explained, once for each kind and place."""

import json
import os
import re
import socket
import subprocess
import sys

import pytest

from emulator.devices.config import FabricConfig
from emulator.findings.reasons import KINDS, WAIT
from emulator.ibverbs.server import DeviceServer
from tests.support.programs import environment
from tests.support.rdma.verbs_checks import SOURCE, require_headers
from tests.support.repository import ROOT

HEX = "0x[0-9a-f]+"
MISTAKES = {
    "wrong_rkey": ("remote_key", f"WRITE of 8 bytes at {HEX} has the unknown rkey {HEX}; the reg"),
    "no_region": ("remote_key", "READ of 8 bytes at 0xfffffffffffffff8 .* rkey 0x0; register"),
    "behind": ("remote_range", f"WRITE of 8 bytes ends 4 bytes behind region {HEX}, which has 104"),
    "before": ("remote_range", "READ of 8 bytes begins 3 bytes before region"),
    "atomic_behind": ("remote_range", "FETCH ADD of 8 bytes ends 8 bytes behind region"),
    "no_access": ("remote_access", "WRITE of 8 bytes needs IBV_ACCESS_REMOTE_WRITE, which region"),
    "remote_domain": ("remote_domain", "READ of 8 bytes uses region .* another protection domain"),
    "unbound": ("remote_window", f"READ of 8 bytes uses window {HEX}, which is not bound"),
    "invalidation": ("remote_window", f"SEND invalidates {HEX}, no window"),
    "qp_access": ("queue_pair_access", "WRITE of 8 bytes needs IBV_ACCESS_REMOTE_WRITE, which the"),
    "short_receive": (
        "short_receive",
        "SEND of 8 bytes exceeds the receive of 4 bytes with wr_id 5",
    ),
    "long_send": (
        "short_receive",
        "SEND of more than 8192 bytes exceeds the receive of 5000 bytes",
    ),
    "null_receive": ("local_key", "the receive of 8 bytes .* at 0x0 has the unknown lkey 0x0"),
    "mtu": ("path_mtu", "WRITE comes in packets of 1024 bytes, but path_mtu is 4096"),
    "no_resources": ("read_depth", "READ exceeds max_dest_rd_atomic, which is 0"),
    "unaligned": ("alignment", f"FETCH ADD at {HEX}4 is not aligned"),
    "wrong_lkey": ("local_key", "WRITE of 8 bytes .* lkey 0x0; the .*wr_id 77, LOC_PROT_ERR"),
    "local_behind": ("local_range", "WRITE of 8 bytes ends 6 bytes behind region"),
    "second_element": ("local_range", "element 1 of WRITE of 9 bytes ends 1 bytes behind"),
    "read_only": ("local_access", "READ of 8 bytes needs IBV_ACCESS_LOCAL_WRITE"),
    "local_domain": ("local_domain", "WRITE of 8 bytes uses region .* another protection domain"),
    "short_atomic": ("send_length", "FETCH ADD of 4 bytes has an invalid length; pass 8"),
    "no_reads": ("read_depth", "READ of 8 bytes needs a response, but max_rd_atomic is 0"),
    "read_mtu": ("path_mtu", "READ of 5000 bytes has got a response .* path_mtu 4096"),
    "bind": ("local_access", "BIND of 8 bytes needs IBV_ACCESS_MW_BIND"),
    "no_receive": ("no_receive", "SEND of 8 bytes has found no receive .* rnr_retry 0"),
    "wrong_qpn": ("no_peer", "WRITE .* no answer from queue pair 0x3e7 .* does not exist"),
    "peer_failed": ("peer_state", "WRITE .* no answer .* which is in ERR"),
    "peers_qpn": ("peer_mismatch", "WRITE .* connected to 0x3e7; correct its dest_qp_num"),
    "peers_gid": ("peer_mismatch", "WRITE .* correct its dgid"),
    "wrong_psn": ("peer_psn", "WRITE .* expects PSN 0 instead of 500"),
    "long_datagram": ("send_length", "SEND of 5000 bytes has an invalid length; pass at most 4096"),
    "datagram_receive": ("local_range", "the receive of 99 bytes .* ends 98 bytes behind region"),
    "unmapped": ("lost_memory", f"the memory at {HEX} cannot be reached"),
    "overrun": ("overrun", "a completion queue of 3 entries has overrun"),
}
QUICK = ("behind", "wrong_lkey", "wrong_qpn")


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    require_headers()
    built = tmp_path_factory.mktemp("mistakes") / "mistakes"
    subprocess.run(["cc", SOURCE.with_name("mistakes.c"), "-libverbs", "-o", built], check=True)
    return built


def findings_of(server):
    return server.findings.as_mapping()["findings"]


@pytest.mark.parametrize("devices", [1, pytest.param(2, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=() if n in QUICK else pytest.mark.slow) for n in MISTAKES]
)
def test_a_mistake_is_explained_once_for_each_place_and_counted_each_time(
    program, name, devices, caplog
):
    kind, message = MISTAKES[name]
    like = "connectx" if name == "long_datagram" else "soft-roce"
    with DeviceServer(FabricConfig(devices=devices, like=like)) as server:
        subprocess.run([program, name], env=server.environment(os.environ), check=True, timeout=120)
    (finding,) = findings_of(server)
    assert (finding["kind"], finding["count"]) == (kind, 2)
    assert re.match(message, finding["first"])
    logged = [each.message for each in caplog.records if "findings" in each.name]
    assert len(logged) == len(finding["places"])
    assert logged[0].splitlines()[0] == finding["first"]


@pytest.mark.slow
@pytest.mark.parametrize("faults", ["kvlane0/drop=1", "kvlane1/drop=1"])
def test_a_timeout_after_injected_losses_is_a_hint_and_no_finding(program, faults):
    with DeviceServer(FabricConfig(devices=2, faults=faults)) as server:
        subprocess.run([program, "lost"], env=server.environment(os.environ), check=True)
    assert findings_of(server) == []
    assert re.match("WRITE .* no answer .* in 3 tries, and --faults drops", server.watch.hints()[0])


def test_a_sound_program_has_no_finding_and_no_leak(program):
    with DeviceServer(FabricConfig()) as server:
        subprocess.run([program, "none"], env=server.environment(os.environ), check=True)
    assert server.findings.summary() == []


def test_two_runs_each_explain_their_end_of_a_refused_request(program):
    one, other = socket.socketpair()
    with one, other, DeviceServer(FabricConfig()) as ours, DeviceServer(FabricConfig()) as theirs:
        programs = [
            subprocess.Popen(
                [program, role], env=run.environment(os.environ), stdin=end, stdout=end
            )
            for role, run, end in (("sender", ours, one), ("target", theirs, other))
        ]
        assert [each.wait(120) for each in programs] == [0, 0]
    assert "at 0x1000 with rkey 0x55 is refused by queue pair" in findings_of(ours)[0]["first"]
    assert "at 0x1000 has the unknown rkey 0x55" in findings_of(theirs)[0]["first"]


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--quiet"]])
def test_a_run_ends_with_its_summary(program, tmp_path, options):
    path = tmp_path / "summary.json"
    words = [sys.executable, "-m", "host_driver.cli.main", "run", f"--summary={path}", *options]
    done = subprocess.run(
        [*words, program, "behind"], env=environment(), capture_output=True, text=True, check=True
    )
    summary = json.loads(path.read_text())
    kinds = "ibv_qp", "ibv_cq", "ibv_comp_channel", "ibv_mr", "ibv_pd"
    assert summary["leaked"] == dict.fromkeys(kinds, 4)
    lines = [
        f"kvlane: {summary['findings'][0]['first']}",
        "kvlane: findings: 2 remote_range",
        f"kvlane: never destroyed: {', '.join(f'4 {kind}' for kind in kinds)}",
    ]
    said = [line for line in done.stderr.splitlines() if not line.startswith(" ")]
    assert said == ([] if options else lines)


@pytest.mark.slow
def test_pytest_shows_the_findings_with_a_failed_test(program, tmp_path):
    (tmp_path / "test_it.py").write_text(
        "def test_it(rdma_devices):\n"
        f"    rdma_devices.run({str(program)!r}, 'behind')\n"
        "    assert rdma_devices.findings() == []\n"
    )
    words = [sys.executable, "-m", "pytest", f"--basetemp={tmp_path / 'files'}"]
    done = subprocess.run(words, cwd=tmp_path, env=environment(), capture_output=True, text=True)
    assert re.search(
        r"findings of the devices.*\nWRITE of 8 .*\n( .*\n)+findings: 2 rem", done.stdout
    )


def test_the_reference_lists_every_kind():
    page = (ROOT / "docs/reference/verbs.md").read_text().partition("## Findings")[2]
    page = page.partition("##")[0]
    listed = set(re.findall(r"`(\w+)`", " ".join(re.findall(r"^\| ([^|]*)\|", page, re.M))))
    source = "".join(path.read_text() for path in (ROOT / "emulator").rglob("*.py"))
    kinds = set(re.findall(r'Reason\(\s*"(\w+)"', source))
    kinds |= set(re.findall(r'Refusal\.\w+: \(\s*"(\w+)"', source))
    for ending in re.findall(r'Reason\(f"{side}(\w+)"', source):
        kinds |= {f"local{ending}", f"remote{ending}"}
    assert kinds | {"refused_call"} == listed == set(KINDS) - {WAIT}
