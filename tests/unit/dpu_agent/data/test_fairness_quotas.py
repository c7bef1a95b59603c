"""A tenant beyond a quota waits or is refused, on all lanes, and others go on."""

from __future__ import annotations

import pytest

from dpu_agent.data.arena import SEEN
from dpu_agent.data.fairness.terms import SessionTerms
from dpu_agent.data.tiering.room_state import PATIENCE_NS
from kvlane.capsule import CommandStatus, Opcode
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent.capsule_host import BLOCK_BYTES, key_array
from tests.support.agent.shared_lane import SharedLane, limited, send
from tests.unit.dpu_agent.offload.test_offload_server import OffloadRig, job

OK, OVER_QUOTA = CommandStatus.OK, CommandStatus.OVER_QUOTA
BLOCK_IN_10_MS = BLOCK_BYTES / 1e7


def test_stored_bytes_are_limited_until_blocks_leave() -> None:
    rig = SharedLane(limited(stored_bytes=2 * BLOCK_BYTES))
    host, other = rig.host("a"), rig.host("b")
    assert rig.call(host, Opcode.STORE, 1, 2).result == 2
    assert rig.call(host, Opcode.STORE, 2, 3).status == OVER_QUOTA
    assert rig.reports == [(host.session, "STORE", 2, "over_quota")]
    rig.call(host, Opcode.DELETE, 1)
    assert rig.call(host, Opcode.STORE, 2, 3).result == 2
    assert rig.call(other, Opcode.STORE, *range(16)).result == 16  # evicts both
    assert rig.call(host, Opcode.STORE, 4, 5).result == 2


@pytest.mark.parametrize("ending", ["room", "patience", "close"])
def test_a_store_that_waits_for_room_counts_on_all_lanes_until_it_ends(ending: str) -> None:
    fairness = limited(stored_bytes=4 * BLOCK_BYTES)
    full, free = SharedLane(fairness, capacity_blocks=4, low_water_blocks=1), SharedLane(fairness)
    waiting, filling, host = full.host("a"), full.host("b"), free.host("a")
    full.call(filling, Opcode.STORE, 10, 11, 12)
    send(waiting, Opcode.STORE, 1, 2, 3)
    full.run()
    assert waiting.responses() == []
    assert free.call(host, Opcode.STORE, 4, 5).status == OVER_QUOTA
    assert free.call(host, Opcode.STORE, 4).result == 1
    if ending == "room":
        full.store.delete(key_array(10, 11, 12))
    if ending == "close":
        full.server.close(waiting.session)
    full.run_after(2 * PATIENCE_NS)
    left = 4 - fairness.stored_bytes("a") // BLOCK_BYTES
    assert left == (0 if ending == "room" else 2)
    free.store.delete(key_array(4))
    full.store.delete(key_array(1, 2, 3))
    assert free.call(host, Opcode.STORE, *range(5)).status == OVER_QUOTA
    assert free.call(host, Opcode.STORE, *range(4)).result == 4


def test_blocks_that_a_lower_tier_has_at_the_start_count_once() -> None:
    before = SharedLane(limited(stored_bytes=2 * BLOCK_BYTES))
    before.call(before.host("a"), Opcode.STORE, 1, 2)
    fairness = limited(stored_bytes=3 * BLOCK_BYTES)
    fairness.sources.owner_of_name("a")  # as a start numbers the owners that it finds
    rig, _other_lane = (SharedLane(fairness, cold=before.store) for _ in range(2))
    host = rig.host("a")
    assert [rig.call(host, Opcode.STORE, n).status for n in (3, 4)] == [OK, OVER_QUOTA]


def test_lanes_share_one_rate_and_others_do_not_wait() -> None:
    fairness = limited(gb_per_s=BLOCK_IN_10_MS)
    rigs = [SharedLane(fairness), SharedLane(fairness)]
    hosts, done = [rig.host("a") for rig in rigs], [0, 0]
    for host in hosts:
        send(host, Opcode.STORE, 0)
    for ms in range(1, 196):
        for lane, host in enumerate(hosts):
            rigs[lane].wait(1)
            for response in host.responses():
                done[lane] += response.result
                send(host, Opcode.STORE, ms)
    assert done == [10, 10]
    assert fairness.counters() == {"quota_waited": 19, "quota_refused": 0}
    assert rigs[0].call(rigs[0].host("b"), Opcode.STORE, 500).result == 1


def test_misses_cost_nothing_and_a_hopeless_wait_ends_at_once() -> None:
    rig = SharedLane(limited(20, gb_per_s=BLOCK_IN_10_MS))
    host = rig.host("a")
    assert rig.call(host, Opcode.RETRIEVE, *range(8)).status == OK
    assert rig.call(host, Opcode.STORE, *range(8)).status == OK
    assert rig.call(host, Opcode.RETRIEVE, 1).status == OVER_QUOTA
    assert rig.call(host, Opcode.EXIST, 1).result == 1


@pytest.mark.parametrize("ending", ["response", "close", "timeout"])
def test_a_command_waits_for_one_in_flight_on_another_lane(ending: str) -> None:
    fairness = limited(50, in_flight=1, stored_bytes=2 * BLOCK_BYTES)
    busy, rig = SharedLane(fairness), SharedLane(fairness)
    first, second = busy.host("a"), rig.host("a")
    busy.fabric.hold(WrOpcode.RDMA_READ)
    send(first, Opcode.STORE, 1)
    send(second, Opcode.STORE, 2)
    busy.run()
    rig.run()
    rig.wait(40)
    assert (second.responses(), rig.store.stats().writing, rig.server.in_flight) == ([], 0, 1)
    if ending == "response":
        busy.fabric.release()
    elif ending == "close":
        busy.server.close(first.session)
    busy.run()
    rig.wait(11)
    assert second.responses()[0].status == (OVER_QUOTA if ending == "timeout" else OK)
    assert rig.call(second, Opcode.STORE, 3, 4).status == OVER_QUOTA
    if ending == "close":
        assert rig.call(second, Opcode.STORE, 3).result == 1


@pytest.mark.parametrize("closes", [False, True])
def test_a_waiting_command_that_loses_its_memory_moves_and_keeps_nothing(closes: bool) -> None:
    rig = SharedLane(limited(in_flight=1))
    first, second = rig.host("a"), rig.host("a")
    rig.fabric.hold(WrOpcode.RDMA_READ)
    for number, host in enumerate((first, second)):
        send(host, Opcode.STORE, number)
        rig.run()
    if closes:
        rig.server.close(second.session)
    else:
        rig.server.deregister(second.session, second.descriptors(1)["rkey"].tolist(), lambda: None)
    successor = rig.host("a")
    rig.fabric.release()
    rig.wait(6)
    assert [report[-1] for report in rig.reports] == ([] if closes else ["bad_region"])
    assert rig.call(successor, Opcode.STORE, 2).result == 1
    assert (rig.store.stats().blocks, rig.server.in_flight) == (2, 0)


def test_the_wait_for_a_quota_does_not_shorten_the_wait_for_slots() -> None:
    rig = SharedLane(limited(gb_per_s=BLOCK_IN_10_MS), capacity_blocks=4, low_water_blocks=1)
    host = rig.host("a")
    rig.call(host, Opcode.STORE, *range(4))
    send(host, Opcode.STORE, 4)
    rig.run()
    rig.wait(50)
    rig.run_after(PATIENCE_NS - 1_000_000)
    assert host.responses() == []
    rig.run_after(1_000_000)
    assert len(host.responses()) == 1


def test_a_job_waits_until_the_offload_time_is_paid() -> None:
    rig, fairness = OffloadRig(SEEN), limited(offload_cores=0.1)
    rig.server.share_by(fairness)
    rig.offload.charge = lambda tenant, _: fairness.charge_offload(tenant, 10_000_000)
    host = rig.host(5)
    rig.server.set_terms(5, SessionTerms("a", isolates_keys=True))
    assert rig.statuses(host, *job(host.descriptors(0, 1))) == [0, 0]
    host.send(*job(host.descriptors(0, 1)))
    for started in (1, 1, 2):
        rig.run()
        assert rig.server.executed == {"OFFLOAD": started}
        rig._now += 60_000_000
    assert rig.response(host).result == 2
    rig.offload.close()
