"""``kvlane status``: what an operator sees, and that users' names stay text in it."""

from __future__ import annotations

import json
from dataclasses import fields
from typing import Any

import pytest

from dpu_agent.base.report.units import duration_text
from dpu_agent.tiers.figures import TierFigures
from emulator.roce.state import COUNTER_NAMES
from host_driver.control import AgentCapabilities
from kvlane.control import convert
from kvlane.control.v1 import control_pb2
from kvlane.namespace import Namespace
from kvlane_tools.command_line.agent_report import AgentReport
from kvlane_tools.command_line.status import screen
from kvlane_tools.report.terminal import terminal_text
from tests.support.user_texts import USER_TEXTS

CAPABILITIES = AgentCapabilities(
    version=(1, 2, 3),
    features=frozenset({"match", "checksum"}),
    max_capsule_bytes=65536,
    max_keys_per_capsule=1024,
    max_queue_depth=64,
    max_block_bytes=1 << 20,
    device="emulated 127.0.0.1:4791",
    boot_id=bytes(range(16)),
)
TERMINAL_LINES = 24


def attached(namespace: Namespace, sessions: int = 0, **traffic: int) -> control_pb2.NamespaceStats:
    return control_pb2.NamespaceStats(
        namespace=convert.namespace_message(namespace),
        sessions=sessions,
        traffic=control_pb2.NamespaceTraffic(**traffic) if traffic else None,
    )


def stats(**changed: Any) -> control_pb2.GetStatsResponse:
    llama = Namespace(name="llama", kv_dtype="bfloat16", block_bytes=65536)
    fields = {
        "uptime_ms": 90_061_500,
        "sessions": 2,
        "store": control_pb2.StoreStats(
            capacity_blocks=1024, block_bytes=2048, blocks=512, bytes=1 << 20, hits=12345, evicted=7
        ),
        "namespaces": [
            attached(llama, 2, keys_lacked=1346, keys_retrieved=152, retrieved_bytes=3 << 30),
            attached(Namespace(name="late")),
        ],
        "commands": {"MATCH": 10},
        "device_counters": {
            "tx_frames": 9,
            "retransmitted_packets": 3,
            "cq_overflow": 1,
            "rx_runt": 0,
        },
        "kvlane_version": "7.8.9",
    }
    return control_pb2.GetStatsResponse(**(fields | changed))


def report(**changed: Any) -> AgentReport:
    return AgentReport.of(CAPABILITIES, stats(**changed))


def shown(of: AgentReport, width: int = 80) -> str:
    return terminal_text(*screen(of, TERMINAL_LINES), width=width)


def row(text: str, label: str) -> str:
    """The line of the overview that begins with a label, without it."""
    (line,) = [line for line in text.splitlines() if line.startswith(f"{label} ")]
    return line.removeprefix(label).strip()


def test_the_screen_tells_state_hit_rate_room_and_trouble() -> None:
    text = shown(report())
    assert row(text, "state") == "serving; 2 sessions; up 1 d 1 h"
    assert row(text, "hit rate") == "11.3%; hosts needed 1,346 blocks and loaded 152"
    assert row(text, "room") == "1.0 MiB of 2.0 MiB used (50%) by 512 blocks; 7 evicted"
    assert row(text, "moved") == "0 B stored, 3.0 GiB retrieved"
    assert row(text, "trouble") == "cq_overflow 1"
    assert row(text, "sent again") == "retransmitted_packets 3"
    assert row(text, "agent") == "kvlane 7.8.9, control API 1.2.3; block size limit 1.0 MiB"
    assert row(text, "llama").split() == ["2", "11.3%", "0", "B", "3.0", "GiB"]
    assert row(text, "late").split() == ["0"], "counted together with that of others"
    assert "runt" not in text, "a zero hides what matters"


def test_a_new_agent_has_no_hit_rate_and_no_trouble() -> None:
    text = shown(AgentReport.of(CAPABILITIES, control_pb2.GetStatsResponse()))
    assert row(text, "state") == "serving; 0 sessions; up 0 s"
    assert row(text, "hit rate") == "no lookups yet"
    assert row(text, "trouble") == "none"
    assert row(text, "agent") == "control API 1.2.3; block size limit 1.0 MiB", (
        "an earlier release does not tell its own"
    )


def test_the_hit_rate_is_of_all_namespaces_where_the_agent_tells_it() -> None:
    traffic = control_pb2.NamespaceTraffic(keys_lacked=200, keys_retrieved=50, stored_bytes=1024)
    text = shown(report(traffic=traffic))
    assert row(text, "hit rate") == "25.0%; hosts needed 200 blocks and loaded 50"
    assert row(text, "moved") == "1.0 KiB stored, 0 B retrieved"


@pytest.mark.parametrize(
    ("counts", "rate"),
    [
        ((100, 80, 0, 0), 0),
        ((100, 80, 40, 40), 0.4),
        ((0, 0, 40, 30), 0.75),
        ((20, 0, 80, 80), 0.8),
    ],
    ids=["only found", "half loaded", "only RETRIEVE", "both kinds of hosts"],
)
def test_an_agent_of_release_0_3_has_the_rate_of_its_retrieved_blocks(counts, rate) -> None:
    names = "keys_looked_up", "keys_found", "keys_requested", "keys_retrieved"
    traffic = control_pb2.NamespaceTraffic(**dict(zip(names, counts, strict=True)))
    assert report(traffic=traffic).lookups.hit_rate == rate


def test_a_tenant_of_an_earlier_release_shows_its_quotas() -> None:
    tenant = control_pb2.TenantStats(name="a", gb_per_s=2.5, in_flight=4, pipeline="zstd")
    told = row(shown(report(tenants=[tenant])), "tenant")
    assert told == "a: gb_per_s 2.5, in_flight 4, pipeline zstd"


def test_draining_is_a_state() -> None:
    assert row(shown(report(draining=True)), "state").startswith("draining, takes no new sessions")


def test_hosts_that_only_retrieve_have_a_hit_rate() -> None:
    traffic = control_pb2.NamespaceTraffic(keys_requested=4, keys_retrieved=3)
    assert report(traffic=traffic).lookups.hit_rate == 0.75


def test_lower_tiers_tell_their_room() -> None:
    counters = {
        "nvme_blocks": 5000,
        "nvme_free_bytes": 3 << 30,
        "nvme_evicted": 2,
        "nvme_unread": 1,
    }
    text = shown(report(device_counters=counters))
    assert row(text, "nvme") == "5,000 blocks, 3.0 GiB free; 2 evicted"
    assert row(text, "trouble") == "nvme_unread 1"


def test_many_namespaces_leave_the_busiest_on_one_screen() -> None:
    known = [attached(Namespace(name=f"n{n}", model="m"), sessions=int(n > 97)) for n in range(100)]
    text = shown(report(namespaces=known))
    assert len(text.splitlines()) <= TERMINAL_LINES
    assert {"n98", "n99"} <= set(text.split())
    assert "more namespaces: see kvlane status --all" in text
    everything = terminal_text(*report(namespaces=known).to_tables(), width=200)
    assert {f"n{n}" for n in range(100)} <= set(everything.split())


ORDINARY = {
    *("rx_frames", "tx_frames", "rx_bytes", "tx_bytes", "rx_accepted", "duplicate_request"),
    *("rx_write_requests", "rx_read_requests", "rx_atomic_requests", "rx_atomic_write_requests"),
    *("rx_flush_requests", "np_cnp_sent", "np_ecn_marked_roce_packets"),
    *("rp_cnp_handled", "rp_cnp_ignored"),
}


MENDED = {
    *("retransmitted_packets", "local_ack_timeout_err", "packet_seq_err", "implied_nak_seq_err"),
    *("out_of_sequence", "rnr_nak_sent", "rnr_nak_retry_err"),
}


def test_counters_of_the_nic_are_trouble_but_for_traffic_and_what_it_mended() -> None:
    found = report(device_counters=dict.fromkeys(COUNTER_NAMES, 1))
    assert set(found.mended) == MENDED
    assert set(COUNTER_NAMES) - set(found.trouble) == ORDINARY | MENDED


def test_counters_of_tiers_are_trouble_where_blocks_are_lost_or_devices_fail() -> None:
    troubled = {f"nvme_{name}" for name in ("dropped", "no_room", "damaged", "unread")}
    troubled |= {"nvme_full_disks", "nvme_failed_directories", "nvme_evicted_persistent"}
    ordinary = {f"nvme_{field.name}" for field in fields(TierFigures)} - troubled
    ordinary |= {"nvme_blocks", "nvme_evicted", "nvme_free_bytes", "nvme_compressed"}
    found = report(device_counters=dict.fromkeys(troubled | ordinary, 1)).trouble
    assert set(found) == troubled


def test_json_has_numbers_as_numbers() -> None:
    said = json.loads(report().to_json())
    assert said["agent"]["version"] == "1.2.3"
    assert said["agent"]["kvlane_version"] == "7.8.9"
    assert said["agent"]["boot_id"] == "000102030405060708090a0b0c0d0e0f"
    assert said["agent"]["features"] == ["checksum", "match"]
    assert said["store"]["hits"] == 12345
    assert said["store"]["stored"] == 0
    assert said["commands"] == {"MATCH": 10}
    assert said["namespaces"][0]["kv_dtype"] == "bfloat16"
    assert said["namespaces"][0]["sessions"] == 2
    assert said["namespaces"][0]["keys_retrieved"] == 152
    assert said["namespaces"][0]["stored_bytes"] == 0
    assert "keys_found" not in said["namespaces"][1]  # counted together with that of others
    assert said["hit_rate"] == 152 / 1346
    assert said["trouble"] == {"cq_overflow": 1}


def test_details_leave_out_parts_that_are_empty() -> None:
    titles = [table.title for table in report().to_tables()]
    parts = ["agent", "store", "commands", "device counters", "namespaces"]
    assert titles == [*parts, "traffic by namespace"]
    idle = AgentReport.of(CAPABILITIES, control_pb2.GetStatsResponse())
    assert [table.title for table in idle.to_tables()] == ["agent", "store"]


@pytest.mark.slow
@pytest.mark.parametrize(("text", "seen"), USER_TEXTS)
def test_a_users_text_stays_text(text: str, seen: str) -> None:
    of = report(namespaces=[attached(Namespace(name="n", model=text, kv_dtype=text))])
    assert seen in shown(of, width=200)
    assert terminal_text(*of.to_tables(), width=400).count(seen) == 2


@pytest.mark.parametrize(
    ("milliseconds", "text"),
    [
        (999, "0 s"),
        (61_000, "1 min 1 s"),
        (3_600_000, "1 h 0 min"),
        (86_400_000 * 400, "400 d 0 h"),
    ],
)
def test_durations_have_two_units(milliseconds: int, text: str) -> None:
    assert duration_text(milliseconds) == text
