"""Topologies, flows and size distributions in the formats of HPCC and SimAI."""

import json
import re

import numpy as np
import pytest

from emulator.fabric.state import PS_PER_S
from kvlane.kernels.jit import JIT_ENABLED
from kvlane_tools.fabric.ns3_files import read_flows, read_sizes, read_topology
from kvlane_tools.fabric.scenario import read_scenario
from tests.support.repository import ROOT
from tests.support.roce.fabrics import kvlane_fabric, played, told

pytestmark = pytest.mark.skipif(not JIT_ENABLED, reason="a scenario has thousands of packets")
HPCC = """6 2 5
0 5
0 1 100Gbps 0.001ms 0
0 2 100Gbps 1000ns 0.000000
5 3 25000Mbps 1us 0
5 4 25Gb/s 1e-6s 0
0 5 400Gbps 0.002ms 0
"""
SIMAI = """8 2 2 2 9 H100
4 5 6 7
0 4 2880Gbps 0.000025ms 0
0 6 400Gbps 0.0005ms 0
1 4 2880Gbps 0.000025ms 0
1 7 400Gbps 0.0005ms 0
2 5 2880Gbps 0.000025ms 0
2 6 400Gbps 0.0005ms 0
3 5 2880Gbps 0.000025ms 0
3 7 400Gbps 0.0005ms 0
6 7 400Gbps 0.0005ms 0
"""
FLOWS = """3
1 3 3 100 200000 2
2 3 3 100 1000 2.000010
4 1 3 100 30000 2.0001
"""
SIZES = """0 0
1000 50
9000 100
"""
TEXTS = {"topology": HPCC, "flows": FLOWS, "sizes": SIZES}


@pytest.fixture
def simulate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*words, exit_code=0, **texts):
        for name, text in texts.items():
            (tmp_path / f"{name}.txt").write_bytes(text.encode())
        options = [f"--{name}={name}.txt" for name in texts]
        return kvlane_fabric("simulate", *options, *words, exit_code=exit_code)

    return run


def test_the_files_of_hpcc_run_without_a_scenario(simulate):
    found = json.loads(simulate("--json", topology=HPCC, flows=FLOWS))
    flows = [(e["source"], e["target"], e["size_bytes"], e["start_ms"]) for e in found["flows"]]
    starts = [pytest.approx(each, abs=1e-4) for each in (2000, 2000.01, 2000.1)]
    expected = zip(
        ("h1", "h2", "h4"), ("h3", "h3", "h1"), (200_000, 1000, 30_000), starts, strict=True
    )
    assert flows == list(expected)
    assert found["flows"][0]["completion_ms"] > 200_000 * 8 / 25e6
    assert found["flows"][1]["slowdown"] > 2, "it waits behind the first"
    assert found["flows"][2]["slowdown"] == pytest.approx(1, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("traffic", ["flows", "sizes"])
def test_the_example_files_run(simulate, traffic):
    folder = ROOT / "examples" / "fabric"
    texts = {name: (folder / f"{name}.txt").read_text() for name in ("topology", traffic)}
    flows = json.loads(simulate("--json", **texts))["flows"]
    assert len(flows) >= 6
    assert all(each["completion_ms"] for each in flows)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "note"),
    [
        ("nic.dscp=40", "nic.dscp 40 is not used"),
        ("link.gbps=10", "the section link is not used"),
        ("switch.ecn_by_gbps={40: {ecn_max_bytes: 1MB}}", "40 is not used"),
    ],
)
def test_a_setting_without_effect_gets_a_note(simulate, setting, note):
    assert note in simulate("--set", setting, topology=HPCC, flows=FLOWS)
    assert "is not used" not in simulate(topology=HPCC, flows=FLOWS)


def test_a_missing_path_names_the_links_that_were_not_counted(simulate):
    short = HPCC.replace("6 2 5", "6 2 4")
    assert "line 7: the links from here on" in simulate(topology=short, flows=FLOWS, exit_code=2)


def test_rates_and_delays_take_the_units_of_ns_3(tmp_path):
    (path := tmp_path / "t").write_text(HPCC)
    cables = [(each.rate_bps // 10**9, each.delay_ns) for each in read_topology(path).cables]
    assert cables == [(100, 1000), (100, 1000), (25, 1000), (25, 1000), (400, 2000)]


@pytest.mark.parametrize(
    "change",
    [
        lambda text: text.replace("\n", "\r\n"),
        lambda text: text.replace(" ", "\t"),
        lambda text: "\n" + text.replace("\n", "\n \n\n"),
        lambda text: text.replace("\n", "  # a remark\n"),
        lambda text: f"\ufeff# a title\n{text}\nFirst line: the counts\n1 2 3\n",
        str.rstrip,
    ],
)
@pytest.mark.parametrize(
    ("read", "text"),
    [(read_topology, HPCC), (read_topology, SIMAI), (read_sizes, SIZES), (read_flows, FLOWS)],
    ids=["hpcc", "simai", "sizes", "flows"],
)
def test_a_file_reads_the_same_as_people_save_it(tmp_path, read, text, change):
    def content(text):
        (path := tmp_path / "file").write_bytes(text.encode())
        found = read(path)
        return ([each[1:] for each in found[0]], found[1]) if read is read_flows else found

    assert content(change(text)) == content(text)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "old", "new", "cause"),
    [
        ("topology", "6 2 5", "6 2 6", "line 1: it counts 6 links, and the list ends at line 7"),
        ("topology", "6 2 5", "6 3 5", "line 2: it lists 2 switches, and line 1 counts 3"),
        ("topology", "6 2 5", "6 2", "line 1: it lacks the counts"),
        ("topology", "6 2 5", "99999 2 5", "line 1: the count of nodes"),
        ("topology", "0 2 100", "0 6 100", "line 4: a node is '6'; write a number of 0 to 5"),
        ("topology", "0 2 100", "1 2 100", "line 4: the link joins no switch"),
        ("topology", "25Gb/s", "25", "line 6: the rate is '25'"),
        ("topology", "25Gb/s", "1e99bps", "line 6: the rate is 1e99bps"),
        ("topology", "1us", "0,001ms", "line 5: the delay"),
        ("topology", "1us 0", "1us", "line 5: it has 4 of 5 values"),
        ("flows", "3\n", "4\n", "line 1: it counts 4 flows"),
        ("flows", "3\n", "", "line 1: it lacks the count"),
        ("flows", "2 3 3", "2 5 3", "line 3: node 5 is no host"),
        ("flows", "2 3 3", "2 2 3", "line 3: host h2 would send to itself"),
        ("flows", "2 3 3", "2 3 8", "line 3: the priority"),
        ("flows", "30000", "-1", "line 4: the size"),
        ("flows", "2.0001", "2000100000", "line 4: it starts after"),
        ("sizes", "9000 100", "900 100", "line 3: its size or percentage falls"),
        ("sizes", "9000 100", "9000 99", "line 3: the distribution does not end"),
        ("sizes", "1000 50", "1000 1 0.5", "line 2: it is no point"),
    ],
)
def test_a_mistake_names_its_file_and_line(simulate, name, old, new, cause):
    assert f"{name}.txt: {cause}" in simulate(
        exit_code=2, **TEXTS | {name: TEXTS[name].replace(old, new, 1)}
    )


def test_entries_beyond_the_count_are_ignored_with_a_note(simulate):
    said = simulate(topology=HPCC, flows=FLOWS.replace("3\n", "2\n", 1))
    assert "flows.txt: line 4: the flows from here on are ignored" in said
    assert re.search(r"flows[ │]+2 ", said)


@pytest.mark.slow
@pytest.mark.parametrize("name", TEXTS)
def test_a_report_replaces_no_input(simulate, tmp_path, name):
    assert "uses the file already" in simulate(f"--report={name}.txt", exit_code=2, **TEXTS)


def test_a_scenario_names_files_from_its_own_folder(tmp_path):
    for name, text in TEXTS.items():
        (tmp_path / name).write_text(text)
    scenario = (
        "topology: {file: topology}\nswitch: {profile: sonic}\ntraffic: [flows: {file: flows}]"
    )
    (tmp_path / "s.yaml").write_text(scenario)
    run = played(str(tmp_path / "s.yaml"))
    assert (run.flows.dscp.tolist(), told(run)) == ([3, 3, 3], {})


def test_gpus_of_a_server_use_nvlink_and_others_the_fabric(simulate):
    flows = "2\n0 1 3 100 400000 0\n0 3 3 100 100000 0\n"
    ports = json.loads(simulate("--json", topology=SIMAI, flows=flows))["counters"]["ports"]
    sent = {name: each["tx_prio3_packets"] for name, each in ports.items() if name[:3] == "h0>"}
    assert sent == {"h0>s4": 98, "h0>s6": 25}


@pytest.mark.parametrize("sizes", [SIZES, "0 0\n1000 0.5\n9000 1\n"])
def test_random_flows_have_the_load_and_the_sizes(tmp_path, sizes):
    (tmp_path / "t").write_text(SIMAI)
    (tmp_path / "s").write_text(sizes)
    poisson = {"file": str(tmp_path / "s"), "load": 0.25, "duration_ms": 0.25}
    changes = {"topology.file": str(tmp_path / "t"), "traffic": [{"poisson": poisson}]}
    flows = read_scenario("", changes).flows.records()
    assert 8 * flows.length.sum() / 4 / 0.25e-3 == pytest.approx(0.25 * 400e9, rel=0.06)
    assert np.percentile(flows.length, [25, 75]) == pytest.approx([500, 5000], rel=0.1)
    assert flows.start.max() < 0.251e-3 * PS_PER_S


def test_nvlink_beside_a_single_switch_adds_nothing_to_the_load(tmp_path):
    links = SIMAI.replace(" 7 400", " 6 400").splitlines()[2:-1]
    (tmp_path / "t").write_text("\n".join(["7 2 2 1 8 H100", "4 5 6", *links]))
    assert read_topology(tmp_path / "t").host_rates_bps() == [400 * 10**9] * 4


def test_the_json_names_the_flows_that_are_not_counted(simulate):
    printed = simulate("--json", topology=HPCC, flows=FLOWS.replace("3", "2", 1))
    (note,) = json.loads(printed[printed.index("{") :])["notes"]
    assert "line 4" in note


@pytest.mark.slow
def test_connections_are_open_only_around_their_flows(tmp_path, monkeypatch):
    monkeypatch.setattr("emulator.fabric.simulation._OPENED_AT_ONCE", 8)
    monkeypatch.setattr("emulator.fabric.simulation.MAX_FABRIC_CONNECTIONS", 60)
    (tmp_path / "s").write_text(SIZES)
    poisson = {"file": str(tmp_path / "s"), "duration_ms": 0.08, "load": 0.1}
    run = played("incast", {"traffic": [{"poisson": poisson}], "nic.dcqcn": "tuned"})
    assert (len(run.flows) > 250, run.is_done.all(), told(run)) == (True, True, {})
    assert 1 <= run.slowdowns().min() + 0.01 < 1.1
    incasts = f"--set=traffic={[{'incast': {'flow_bytes': 1}}] * 8}"
    assert "connections are open" in kvlane_fabric("simulate", "incast", incasts, exit_code=2)
