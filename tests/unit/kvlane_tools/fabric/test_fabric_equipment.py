"""Switches as SONiC sets them, and hosts with names and several links."""

import json
import re

import pytest

from kvlane.errors import ConfigError
from kvlane.kernels.jit import JIT_ENABLED
from kvlane_tools.fabric.scenario import read_scenario
from tests.support.roce.fabrics import kvlane_fabric, played, told

pytestmark = pytest.mark.skipif(not JIT_ENABLED, reason="a scenario has thousands of packets")
SHORT = {"traffic": [{"incast": {"flow_bytes": "1MiB"}}]}
SONIC_MAP = {"0-63": 1, 3: 3, 4: 4, 48: 6}
HOSTS = ["gpu-01", "gpu-02", "Store.1"]
DUAL_TOR = {
    "hosts": ["gpu-*", "Store.1"],
    "links": [
        *({"a": host, "b": tor} for host in HOSTS for tor in ("tor-a", "tor-b")),
        *({"a": tor, "b": "hub"} for tor in ("tor-a", "tor-b")),
    ],
}


def flow(source, target, **more):
    return {"flow": {"source": source, "target": target, "flow_bytes": "2MiB", **more}}


@pytest.mark.parametrize("mask", ["0,0,0,1,0,0,0,0", [0, 0, 0, 1, 0, 0, 0, 0]])
def test_a_mask_of_mlnx_qos_names_the_lossless_priorities(mask):
    assert read_scenario("incast", {"switch.pfc": mask}).network.settings.lossless == {3}


@pytest.mark.parametrize("mask", ["0,0,0,1,0,0,0", "0,0,0,1,0,0,0,0,0", "0,0,0,2,0,0,0,0"])
def test_a_mistyped_mask_is_refused(mask):
    with pytest.raises(ConfigError, match="write a mask of 8 values"):
        read_scenario("incast", {"switch.pfc": mask})


@pytest.mark.slow
@pytest.mark.parametrize(("dscp", "is_lossless"), [(3, True), (26, False), (63, False)])
def test_a_dscp_map_holds_in_switches_and_nics(dscp, is_lossless):
    run = played("incast", SHORT | {"switch.dscp_map": SONIC_MAP, "nic.dscp": dscp})
    assert (run.figures()["drops"] == 0) == (run.figures()["xoffs"] > 0) == is_lossless
    assert is_lossless or told(run)["lossy_priority"].endswith("or send with DSCP 3.")


def test_the_highest_dscp_is_paused_too():
    run = played("incast", SHORT | {"switch.dscp_map": "63=3", "nic.dscp": 63})
    assert run.figures()["drops"] == 0 < run.figures()["xoffs"]


@pytest.mark.parametrize(
    ("weights", "first_part"),
    [([], 1 / 2), ([0, 0, 0, 15, 15, 0, 0, 0], 1), ([0, 0, 0, 1, 3, 0, 0, 0], 2 / 3)],
)
def test_two_priorities_share_a_port_by_their_weights(weights, first_part):
    traffic = [flow("h0", "h8", dscp=26), flow("h1", "h8", dscp=32)]
    changes = {"switch.pfc": [3, 4], "switch.weights": weights, "traffic": traffic}
    low_ms, high_ms = played("incast", changes).flow_times_ms()
    assert high_ms / low_ms == pytest.approx(first_part, abs=0.02)


@pytest.mark.slow
def test_shared_headroom_fits_long_cables_into_a_buffer():
    changes = SHORT | {"topology.single.hosts": 32, "switch.pfc": [3, 4], "link.delay_ns": 1500}
    changes |= {"switch.headroom_bytes": 268_736, "switch.buffer_bytes": "16MiB"}
    words = (f"--set={name}={value}" for name, value in changes.items())
    assert "headroom_pool_bytes" in kvlane_fabric("simulate", "incast", *words, exit_code=2)
    run = played("incast", changes | {"switch.headroom_pool_bytes": "4MiB"})
    assert (told(run), run.figures()["drops"], run.figures()["xoffs"] > 0) == ({}, 0, True)
    assert not run.network.switches.used_pool_bytes.any()


def test_the_named_pool_ends_the_drops_of_a_small_one():
    changes = SHORT | {"switch.headroom_pool_bytes": "64KiB", "nic.ack_timeout_code": 8}
    needed = re.search(r"may need ([\d,]+) bytes", told(played("incast", changes))["headroom_pool"])
    enough = {"switch.headroom_pool_bytes": int(needed[1].replace(",", ""))}
    assert played("incast", changes | enough).figures()["drops"] == 0


@pytest.mark.parametrize(("gbps", "is_marked"), [(100, False), (25, True)])
def test_ecn_follows_the_rate_of_the_port(gbps, is_marked):
    late = {100: {"ecn_min_bytes": "8MiB", "ecn_max_bytes": "8MiB"}}
    changes = SHORT | {"switch.ecn_by_gbps": late, "nic.dcqcn": "tuned", "link.gbps": gbps}
    assert bool(played("incast", changes).figures()["marks"]) == is_marked


def test_the_profile_of_sonic_gives_both_lossless_priorities_equal_rates():
    traffic = [flow("h4", "h7"), flow("h5", "h7", dscp=4)]
    run = played("sonic", {"traffic": traffic})
    assert (run.flows.dscp.tolist(), told(run), run.figures()["drops"]) == ([3, 4], {}, 0)
    assert run.flow_times_ms()[0] == pytest.approx(run.flow_times_ms()[1], rel=0.01)
    assert "DSCP 3 or 4." in told(played("sonic", SHORT | {"nic.dscp": 26}))["lossy_priority"]


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        ("switch.dscp_map={64: 1}", "'64=1' maps no DSCP"),
        ("switch.dscp_map=9-3=1", "maps no DSCP"),
        ("switch.weights=[1, 2]", "are no weights"),
        ("switch.ecn_by_gbps={fast: {}}", "'fast' is no rate"),
        ("switch.ecn_by_gbps={100: {ecn_max_bytes: 1}}", "lies above ecn_max_bytes"),
        ("switch.profile=cisco", "one of none, sonic"),
        ("topology={links: [{a: gpu-1, b: tor}, {a: gpu-2, b: tor}]}", "hosts: [gpu-*]"),
        ("topology={links: [{a: h0, b: a>b}]}", "is no name"),
    ],
)
def test_a_wrong_setting_is_named(change, cause):
    assert cause in kvlane_fabric("simulate", "incast", "--set", change, exit_code=2)


def test_the_connections_of_a_host_use_all_its_links():
    traffic = [flow("gpu-01", "Store.1", flow_bytes="256KiB")] * 16
    run = played("", {"topology": DUAL_TOR, "traffic": traffic})
    ports = run.network.counters()
    assert run.is_done.all()
    assert {"gpu-01>tor-a", "gpu-01>tor-b"} <= ports.keys()
    assert "tor-a>hub" not in ports


@pytest.mark.slow
@pytest.mark.parametrize("for_us", [0, 300])
@pytest.mark.parametrize("host", ["gpu-01", "Store.1"])
def test_flows_move_to_the_other_link_of_a_host_while_one_fails(host, for_us):
    failure = {"a": host, "b": "tor-a", "at_us": 50, "for_us": for_us}
    changes = {"topology": DUAL_TOR, "traffic": [flow("gpu-01", "Store.1")] * 8}
    run = played("", changes | {"failures": [failure], "nic.ack_timeout_code": 7})
    assert (run.is_done.all(), "failed_link" in told(run)) == (True, True)
    assert (run.network.ports.via == range(len(run.network.ports))).all() == bool(for_us)


def test_a_lossy_link_loses_its_part_of_the_frames():
    changes = {"link.loss": 0.01, "nic.ack_timeout_code": 4, "traffic": [flow("h0", "h1")]}
    run = played("incast", changes)
    sent = run.network.queues.tx_frames.sum()
    assert run.is_done.all()
    assert run.figures()["drops"] / sent == pytest.approx(0.01, rel=0.5)


def test_the_named_window_fills_a_fast_link():
    changes = {"link.gbps": 800, "switch.buffer_bytes": "32MiB", "switch.headroom_bytes": 0}
    changes |= {"traffic": [flow("h0", "h15", flow_bytes="32MiB")]}
    slow = played("fat-tree", changes)
    window = re.search(r"window_bytes to (\w+)", told(slow)["window"])[1]
    fast = played("fat-tree", changes | {"nic.window_bytes": window})
    assert (slow.slowdowns()[0] > 2, fast.slowdowns()[0] < 1.02, told(fast)) == (True, True, {})


def test_a_late_start_shows_the_same_queue():
    def run_at(start_us):
        incast = {"flow_bytes": "1MiB", "start_us": start_us}
        return played("incast", {"traffic": [{"incast": incast}]})

    early, late = run_at(0), run_at(2_000_000)
    assert late.figures()["settled_queue_bytes"] == early.figures()["settled_queue_bytes"] > 10**6


@pytest.mark.slow
def test_the_chart_of_queues_keeps_a_short_peak_in_a_long_run():
    later = flow("h0", "h1", start_us=100_000, flow_bytes=1)
    run = played("incast", {"traffic": [{"incast": {"flow_bytes": "16KiB"}}, later]})
    assert max(each.peak_queue_bytes for each in run.samples) == run.figures()["peak_queue_bytes"]


@pytest.mark.slow
def test_a_storm_ends_with_the_link_of_its_host():
    changes = {"switch.watchdog_us": 0, "failures": [{"a": "h3", "b": "leaf1", "at_us": 500}]}
    words = (f"--set={name}={value}" for name, value in changes.items())
    found = json.loads(kvlane_fabric("simulate", "storm", "--json", *words, exit_code=1))
    assert "until its link failed" in found["findings"][0]["text"]
