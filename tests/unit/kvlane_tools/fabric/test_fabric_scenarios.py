"""Scenarios in virtual time: closed forms, figures of ns-3, findings, captures and mistakes."""

import json
import re

import pytest
from click.testing import CliRunner
from scapy.contrib.mac_control import MACControlClassBasedFlowControl
from scapy.layers.l2 import Ether
from scapy.utils import rdpcap

from kvlane.kernels.jit import JIT_ENABLED
from kvlane_tools.command_line.main import main
from kvlane_tools.fabric.scenario import READY, read_scenario
from tests.support.networks.tshark import needs_tshark, packet_fields
from tests.support.roce.fabrics import kvlane_fabric, played, told

pytestmark = pytest.mark.skipif(not JIT_ENABLED, reason="a scenario has thousands of packets")
TUNED = {"nic.dcqcn": "tuned"}
SHORT = {"traffic": [{"incast": {"flow_bytes": "1MiB"}}]}
SLOW = [{"host": "h3", "gbps": 10}]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("senders", "closed_form_ms", "peak_bytes", "tuned_ms"),
    [(8, 10.95, 2.12e6, 12.28), (32, 43.81, 3.10e6, 46.77)],
)
def test_an_incast_agrees_with_the_closed_form_and_ns_3(
    senders, closed_form_ms, peak_bytes, tuned_ms
):
    size = {"topology.single.hosts": senders + 1}
    pfc, tuned = (played("incast", size | more).figures() for more in ({}, TUNED))
    assert pfc["drops"] == tuned["drops"] == pfc["retransmitted_packets"] == 0
    assert pfc["end_ms"] == pytest.approx(closed_form_ms, rel=0.01)
    assert pfc["peak_queue_bytes"] == pytest.approx(peak_bytes, rel=0.05)
    assert tuned["end_ms"] == pytest.approx(tuned_ms, rel=0.05)
    assert (tuned["settled_queue_bytes"] < 0.3e6, tuned["jain_index"] >= 0.99) == (True, True)


@pytest.mark.slow
def test_dcqcn_with_the_defaults_of_connectx_holds_the_queue_down():
    assert played("incast", {"nic.dcqcn": "default"}).figures()["settled_queue_bytes"] < 0.3e6


def test_a_victim_is_named_and_dcqcn_or_another_priority_frees_it():
    alone, tuned = played("victim"), played("victim", TUNED)
    assert alone.flow_times_ms()[-1] > 6 > 3.2 > tuned.flow_times_ms()[-1]
    assert re.search("h_victim to h_idle.*left>right.*right>h_busy", told(alone)["victim"])
    incast = {"incast": {"sources": [f"h{n}" for n in range(8)], "target": "h_busy"}}
    traffic = [incast, {"flow": {"source": "h_victim", "target": "h_idle", "dscp": 32}}]
    apart = played("victim", {"switch.pfc": [3, 4], "traffic": traffic})
    assert (apart.flow_times_ms()[-1] < 1.5, told(apart)) == (True, {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flow_bytes", "start_us", "is_victim"),
    [(1, 1000, True), ("1MiB", 1000, True), (1, 20_000, False)],
)
def test_a_short_flow_is_a_victim_only_beside_the_incast(flow_bytes, start_us, is_victim):
    incast = {"sources": [f"h{n}" for n in range(8)], "target": "h_busy"}
    flow = {
        "source": "h_victim",
        "target": "h_idle",
        "flow_bytes": flow_bytes,
        "start_us": start_us,
    }
    found = told(played("victim", {"traffic": [{"incast": incast}, {"flow": flow}]}))
    assert list(found) == ["victim"] * is_victim


@pytest.mark.slow
def test_a_longer_queue_at_another_time_is_not_blamed_for_a_victim():
    first = {"sources": [f"h{n}" for n in range(6)], "target": "h_busy"}
    later = {"sources": [f"h{n}" for n in range(8)], "target": "h_idle", "start_us": 50_000}
    traffic = [{"incast": first}, {"incast": later}]
    traffic += [{"flow": {"source": "h_victim", "target": "h_idle"}}]
    assert "queue at right>h_busy" in told(played("victim", {"traffic": traffic}))["victim"]


@pytest.mark.slow
def test_a_block_of_kv_traffic_can_be_a_victim_and_without_pauses_none_is():
    changes = {"traffic": [{"kv_cache": {"agents": 8, "requests": 60, "load": 2}}]}
    small = changes | {"switch.buffer_bytes": "1MiB"}
    assert "victim" in told(played("kv-cache", small))
    assert told(played("kv-cache", changes | {"switch.buffer_bytes": "1GiB"})) == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "changes", "finding", "words"),
    [
        ("storm", {"switch.pfc": []}, "slow_host", "h3 takes no frames"),
        ("storm", {"switch.pfc": [], "slow_hosts": SLOW}, "slow_host", "h3 takes frames more slow"),
        ("storm", {"slow_hosts": SLOW} | TUNED, "victim", "speed up that host"),
        ("victim", {"switch.watchdog_us": 20}, "storm", "raise switch.watchdog_us"),
    ],
    ids=str,
)
def test_a_finding_names_the_true_cause(name, changes, finding, words):
    assert words in told(played(name, changes))[finding]


def test_the_named_buffer_holds_the_named_headroom():
    changes = SHORT | {"link.delay_ns": 20_000, "nic.window_bytes": "8MiB"}
    advice = told(played("short-headroom", changes))["headroom"]
    changes |= dict(re.findall(r"(switch\.\w+) (?:to|at) (\d+)", advice))
    assert told(played("short-headroom", changes)) == {}


@pytest.mark.parametrize(
    "command", ["replay", "replay --virtual --tier hbm=4GiB", "fabric simulate kv-cache --trace"]
)
def test_a_report_does_not_replace_its_trace(tmp_path, command):
    row = {"timestamp": 0, "input_length": 512, "output_length": 1, "hash_ids": [0]}
    (trace := tmp_path / "trace.jsonl").write_text(text := json.dumps(row))
    result = CliRunner().invoke(main, [*command.split(), str(trace), f"--report={trace}"])
    assert ("uses the file already" in result.output, trace.read_text()) == (True, text)


@pytest.mark.parametrize("words", ["--report s.yaml", "--pcap ./s.yaml", "--report a --pcap a"])
def test_an_output_replaces_no_other_file_of_the_command(tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    (path := tmp_path / "s.yaml").write_text(text := "\n".join(SOUND))
    assert "name another" in kvlane_fabric("simulate", path, *words.split(), exit_code=2)
    assert path.read_text() == text


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [{}, {"link.delay_ns": 4000}, {"switch.response_ns": 2000}, {"link.gbps": 400}],
    ids=str,
)
def test_the_named_headroom_ends_all_drops(changes):
    changes |= SHORT | {"switch.buffer_bytes": "2MiB"}
    short = played("short-headroom", changes)
    needed = re.search(r"headroom_bytes to (\d+)", told(short)["headroom"])[1]
    enough = played("short-headroom", changes | {"switch.headroom_bytes": needed})
    assert short.figures()["drops"] > 0 == enough.figures()["drops"]
    assert enough.network.queues.peak_headroom_bytes.max() > 0.7 * int(needed)


@pytest.mark.slow
@pytest.mark.parametrize("watchdog_us", [1000, 0])
def test_a_deadlock_is_shown_with_its_cycle_and_only_the_watchdog_ends_it(watchdog_us):
    run = played("ring", {"switch.watchdog_us": watchdog_us, "limit_ms": 200})
    cycle = re.search(r"cycle ([s\d >]+)\.", told(run)["deadlock"])[1].split(" > ")
    assert "".join(cycle) in "s0s1s2s3s4" * 2
    assert (len(cycle), run.is_done.all()) == (6, bool(watchdog_us))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "changes", "expected"),
    [
        ("incast", SHORT, []),
        ("incast", SHORT | TUNED, []),
        ("fat-tree", {}, []),
        ("incast", SHORT | {"nic.dscp": 0}, ["lossy_priority"]),
        ("incast", SHORT | {"switch.pfc": []}, ["lossy_priority"]),
        ("incast", SHORT | TUNED | {"switch.alpha": 0.01}, ["late_ecn"]),
        ("storm", {}, ["storm", "incomplete"]),
        ("storm", {"switch.watchdog_us": 0, "limit_ms": 50}, ["storm", "incomplete"]),
        ("incast", SHORT | {"slow_hosts": [{"host": "h8", "gbps": 25}]}, ["slow_host"]),
        ("incast", SHORT | {"nic.ack_timeout_code": 3}, ["early_timeout"]),
        ("failed-link", {}, ["failed_link"]),
    ],
    ids=str,
)
def test_each_fault_is_found_and_no_other(name, changes, expected):
    assert list(told(played(name, changes))) == expected


def test_a_slow_host_pauses_its_switch_and_loses_nothing():
    run = played("incast", SHORT | {"slow_hosts": [{"host": "h8", "gbps": 25}]})
    ports, figures = run.network.counters(), run.figures()
    assert ports["h8>s0"]["tx_prio3_pause"] == ports["s0>h8"]["SAI_PORT_STAT_PFC_3_RX_PKTS"] > 0
    assert (figures["drops"], figures["end_ms"]) == (0, pytest.approx(4 * 10.95 / 16, rel=0.02))


def test_the_victim_of_a_slow_host_is_the_flow_to_its_neighbour():
    changes = {"slow_hosts": [{"host": "h3", "gbps": 5}], "nic.ack_timeout_code": 15}
    assert "h1 to h2 is a victim (1 in all)" in told(played("storm", changes))["victim"]


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ("traffic.0.incast.flow_bytes=1", "--set traffic.0.*is a list"),
        ("traffic=[{permutation: {shift: 9}}]", "--set traffic: shift"),
        ("topology={links: [{a: h0, b: hub}]}", "both are hosts"),
        ("topology={links: [{a: h0, b: s0}, {a: h1, b: s1}]}", "no path joins h0 and h1"),
        ("topology.fat_tree.k=4", "--set topology.fat_tree.k: topology needs exactly one"),
        ("switch.ecn_max_bytes=1", "--set switch.ecn_max_bytes: ecn_min_bytes"),
        ("traffic=[{kv_cache: {block_bytes: 256MiB}}]", "bytes in all flows"),
    ],
)
def test_a_wrong_change_is_named(change, cause):
    assert re.search(cause, kvlane_fabric("simulate", "incast", "--set", change, exit_code=2))


@pytest.mark.slow
@pytest.mark.parametrize("for_us", [0, 500])
def test_flows_over_the_only_link_fail_with_it_unless_it_returns(for_us):
    failure = {"a": "left", "b": "right", "at_us": 100, "for_us": for_us}
    run = played("victim", {"failures": [failure], "nic.ack_timeout_code": 8})
    assert (~run.is_done).sum() == (0 if for_us else 2)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_no_byte_of_a_buffer_stays_taken_and_pfc_drops_nothing(seed):
    traffic = [
        {kind: {"flow_bytes": 300_001, "dscp": d}}
        for kind, d in (("incast", 26), ("permutation", 33))
    ]
    changes = {"seed": seed, "traffic": traffic, "switch.pfc": [3, 4] if seed % 4 else [3]}
    changes |= {"switch.buffer_bytes": "512KiB", "switch.headroom_bytes": 0}
    changes |= {"nic.mtu_bytes": 256 << seed % 5, "nic.dcqcn": "tuned" if seed % 2 else "off"}
    run = played("fat-tree", changes | {"nic.ack_timeout_code": 12})
    run.network.run(run.network.now_ps + 10**10)
    queues, lossless = run.network.queues, sorted(run.network.settings.lossless)
    assert run.is_done.all()
    assert not queues.refused_frames[:, lossless].any()
    assert not (queues.held_bytes | queues.headroom_bytes | queues.queued_bytes).any()
    assert not run.network.switches.used_bytes.any()
    assert not run.network.ports.paused.any()


@pytest.mark.slow
def test_a_seed_repeats_its_run_and_another_does_not():
    first, again, other = (
        kvlane_fabric("simulate", "fat-tree", "--json", "--set=nic.dcqcn=tuned", f"--set=seed={n}")
        for n in (1, 1, 2)
    )
    assert first == again != other


def test_a_trace_becomes_retrieves_of_known_prefixes_and_a_report(tmp_path):
    rows = [{"timestamp": 10 * n, "input_length": 1024, "output_length": 1} for n in range(20)]
    lines = [json.dumps(row | {"hash_ids": [0, 100 + n]}) for n, row in enumerate(rows)]
    (trace := tmp_path / "trace.jsonl").write_text("\n".join(lines))
    words = "simulate", "kv-cache", "--trace", trace, "--report", tmp_path / "report.html", "--json"
    found = json.loads(kvlane_fabric(*words))
    nics = found["counters"]["nics"]
    assert (nics["rx_write_requests"], nics["rx_read_requests"]) == (19, 21)
    assert found["figures"]["retrieve_median_ms"] > 262_144 * 8 / 100e6
    assert (tmp_path / "report.html").read_text().count("<polyline") == 4


@pytest.mark.slow
@needs_tshark
def test_tshark_decodes_pause_frames_and_scapy_builds_equal_ones(tmp_path):
    kvlane_fabric("simulate", "short-headroom", "--pcap", path := tmp_path / "a.pcapng")
    fields = "macc.opcode", "macc.cbfc.enbv", "macc.cbfc.pause_time.c3", "infiniband.bth.opcode"
    rows = [[*row.values()] for row in packet_fields(path, (*fields, "_ws.malformed"))]
    kinds = {tuple(row)[:3] if row[0] else bool(row[3]) for row in rows}
    assert kinds == {("0x0101", "0x0008", "65535"), ("0x0101", "0x0008", "0"), True}
    assert not any(row[4] for row in rows)
    ours = {bytes(each) for each in rdpcap(str(path)) if each.type == 0x8808}
    ether = Ether(dst="01:80:c2:00:00:01", src="02:00:00:00:00:09", type=0x8808)
    pauses = (MACControlClassBasedFlowControl(c3_enabled=1, c3_pause_time=n) for n in (0, 65535))
    assert ours == {bytes(ether / each) for each in pauses}


SOUND = [
    "topology:",
    "  single:",
    "    hosts: 3",
    "traffic:",
    "  - incast: {}",
    "  - flow:",
    "      source: h0",
    "      target: h1",
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "text", "cause"),
    [
        (2, "  ring:", "line 1: topology needs exactly one"),
        (3, "    hosts: many", "line 3: hosts"),
        (3, "    hots: 3", "line 3: hots is an unknown key"),
        (3, "    hosts: 99999", "line 3: .*2 to 2048"),
        (3, "\thosts: 3", "line 3, "),
        (5, "  - incast: {flow_bytes: 1TiB}", "line 5: flow_bytes"),
        (5, "  - incast", "line 5: traffic needs"),
        (8, "      target: h9", "line 8: target: there is no host"),
        (8, "      target: h0", "line 6: host h0 would send to itself"),
        (9, "swich: {}", "line 9: the key 'swich'"),
        (9, "switch: {pfc: [9]}", "line 9: pfc"),
        (9, "switch: {buffer_bytes: 64KiB}", "line 9: buffer_bytes: reserve and headroom"),
        (9, "nic: {mtu_bytes: 1500}", "line 9: mtu_bytes"),
        (9, "nic: {dcqcn: rpg_ai=1}", "line 9: dcqcn: rpg_ai is an unknown key"),
        (9, "failures: [{a: h0, b: h1}]", "line 9: no link joins"),
        (9, "slow_hosts: h0", "line 9: slow_hosts is no list"),
    ],
)
def test_a_mistake_names_its_line(tmp_path, line, text, cause):
    (path := tmp_path / "s.yaml").write_text("\n".join([*SOUND[: line - 1], text, *SOUND[line:]]))
    assert re.search(cause, kvlane_fabric("simulate", path, exit_code=2))


def test_a_link_between_two_hosts_is_named_by_its_line(tmp_path):
    links = [f"    - {{a: {a}, b: {b}}}" for a, b in (("h0", "s0"), ("h1", "s0"), ("h0", "h1"))]
    (path := tmp_path / "s.yaml").write_text("\n".join(["topology:", "  links:", *links]))
    assert "line 5: h0 and h1 match h*" in kvlane_fabric("simulate", path, exit_code=2)


@pytest.mark.parametrize(
    "change",
    [
        "topology={leaf_spine: {leaves: 500, spines: 500, hosts_per_leaf: 2000}}",
        f"traffic={[{'incast': {'flow_bytes': '256MiB'}}] * 5}",
    ],
)
def test_a_scenario_that_is_too_large_is_refused(change):
    assert "make it smaller" in kvlane_fabric(
        "simulate", "leaf-spine", "--set", change, exit_code=2
    )


@pytest.mark.parametrize("name", READY)
def test_a_ready_scenario_is_listed_and_its_copy_is_read(tmp_path, name):
    assert name in kvlane_fabric("show")
    (path := tmp_path / "copy.yaml").write_text(kvlane_fabric("show", name))
    assert read_scenario(str(path)).flows.rows
