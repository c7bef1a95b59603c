"""Classes and tenants share a lane whose NIC serves all queue pairs alike."""

from __future__ import annotations

import pytest

from dpu_agent.data.fairness.config import FairnessConfig
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.data.state import POSTED_BYTES
from kvlane.capsule import Opcode
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent import capsule_host
from tests.support.agent.capsule_host import CapsuleHost
from tests.support.agent.shared_lane import SharedLane, limited, send

BLOCK_BYTES = 256 << 10


@pytest.fixture(autouse=True)
def large_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capsule_host, "BLOCK_BYTES", BLOCK_BYTES)
    monkeypatch.setattr(capsule_host, "HOST_BLOCKS", 16)


def flood(rig: SharedLane, hosts: list[CapsuleHost]) -> list[int]:
    """Keep RETRIEVEs in flight; return how many each host has had answered."""
    rig.call(hosts[0], Opcode.STORE, 0, 1)
    done = [0] * len(hosts)
    for host in hosts * 8:
        send(host, Opcode.RETRIEVE, 0, 1)
    while sum(done) < 200:
        rig.step()
        for number, host in enumerate(hosts):
            for response in host.responses():
                assert response.result == 2
                done[number] += 1
                send(host, Opcode.RETRIEVE, 0, 1)
    return done


@pytest.mark.slow
@pytest.mark.parametrize("weight", [1, 3])
def test_tenants_share_by_weight_and_gain_nothing_by_sessions(weight: int) -> None:
    rig = SharedLane(limited(weight=weight))
    single, *many = flood(rig, [rig.host(name) for name in "abbbb"])
    assert single / sum(many) == pytest.approx(weight, rel=0.1)
    assert max(many) - min(many) <= 1


@pytest.mark.slow
def test_control_without_turns_sessions_count() -> None:
    rig = SharedLane(Fairness(FairnessConfig(turns="never")))
    single, *many = flood(rig, [rig.host(name) for name in "abbbb"])
    assert sum(many) > 3 * single


@pytest.mark.parametrize(
    ("turns", "service_class", "waits"),
    [
        ("auto", "batch", False),
        ("auto", "realtime", True),
        ("always", "batch", True),
        ("never", "realtime", False),
    ],
)
def test_a_slow_host_delays_others_only_if_shares_are_asked_for(
    turns: str, service_class: str, waits: bool
) -> None:
    rig = SharedLane(Fairness(FairnessConfig(turns=turns)))
    slow, other = rig.host("a", service_class=service_class), rig.host("b")
    rig.call(other, Opcode.STORE, 0)
    rig.fabric.hold(WrOpcode.RDMA_READ)
    send(slow, Opcode.STORE, *range(1, 16))
    rig.run()
    send(other, Opcode.RETRIEVE, 0)
    rig.run()
    assert len(other.responses()) == (0 if waits else 1)


@pytest.mark.slow
def test_a_higher_class_gets_more_and_none_starves() -> None:
    rig = SharedLane(Fairness(FairnessConfig(yielding_gap_us=0)))
    hosts = [rig.host(name, service_class=name) for name in ("realtime", "batch", "background")]
    realtime, batch, background = flood(rig, hosts)
    assert realtime > 3 * batch > 6 * background > 0


def test_a_lower_class_posts_one_chunk_in_each_gap_while_real_time_calls_follow_closely() -> None:
    rig = SharedLane(Fairness(FairnessConfig(yielding_gap_us=2000)))
    urgent, batch = rig.host("a", service_class="realtime"), rig.host("b")
    rig.call(urgent, Opcode.STORE, 0)
    for _ in range(8):
        send(batch, Opcode.RETRIEVE, 0)  # four chunks each
    for _ in range(18):
        assert rig.call(urgent, Opcode.RETRIEVE, 0).result == 1
        rig.wait(1)
    assert len(batch.responses()) == 2
    rig.wait(1)
    assert len(batch.responses()) == 6


def test_by_default_a_lower_class_never_waits_for_an_idle_lane() -> None:
    rig = SharedLane(Fairness(FairnessConfig()))
    urgent, batch = rig.host("a", service_class="realtime"), rig.host("b")
    rig.call(urgent, Opcode.STORE, 0)
    for _ in range(8):
        send(batch, Opcode.RETRIEVE, 0)
    assert rig.call(urgent, Opcode.RETRIEVE, 0).result == 1
    assert len(batch.responses()) == 8


def test_little_is_posted_only_while_a_higher_class_is_active() -> None:
    rig = SharedLane(Fairness(FairnessConfig(yielding_gap_us=0)))
    urgent, batch = rig.host("a", service_class="realtime"), rig.host("b")
    rig.call(urgent, Opcode.STORE, *range(16))
    for expected in (FairnessConfig().yielding_bytes, POSTED_BYTES):
        rig.fabric.hold(WrOpcode.RDMA_WRITE)
        send(batch, Opcode.RETRIEVE, *range(16))
        rig.run()
        assert rig.posted_bytes(batch) == expected
        send(urgent, Opcode.RETRIEVE, *range(4))
        rig.run()
        assert rig.posted_bytes(urgent) == 4 * BLOCK_BYTES
        rig.fabric.release()
        rig.run()
        rig.wait(60)


@pytest.mark.parametrize("closes", [False, True])
def test_a_stuck_host_stops_no_other(closes: bool) -> None:
    rig = SharedLane()
    stuck, other = rig.host("a"), rig.host("b")
    rig.call(other, Opcode.STORE, 0)
    rig.fabric.hold(WrOpcode.RDMA_READ)
    send(stuck, Opcode.STORE, *range(1, 16))
    rig.run()
    send(other, Opcode.RETRIEVE, 0)
    rig.run()
    if closes:
        rig.server.close(stuck.session)
    rig.wait(0 if closes else 6)
    assert [response.result for response in other.responses()] == [1]
