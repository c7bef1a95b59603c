"""A jump of the wall clock neither ends nor prolongs a hold or an idle time."""

import pytest

from tests.support.cluster.operated_cluster import ADDRESSES, CHAT, hold, records
from tests.world.agents.chats import Chat
from tests.world.agents.hosts import PLAIN

pytestmark = pytest.mark.slow
DAY_MS = 86_400_000
HOLD_S = 300
IDLE = Chat(PLAIN, "idle", is_held=False)


def jump(machines, step_ms):
    for machine in machines:
        machine.clock.skew_ms += step_ms


def held(machines):
    return [
        bool(record.facts.leases) for each in machines for record in records(each, "name = 'chat'")
    ]


@pytest.mark.parametrize("count", [1, 3], ids=["one agent", "cluster"])
@pytest.mark.parametrize("steps_days", [(1,), (400,), (-400,), (400, -400), (-400, 400)], ids=str)
def test_holds_and_idle_times_keep_their_length(new_cluster, count, steps_days):
    cluster = new_cluster(ADDRESSES[:count], copies := min(count, 2))
    first, *_ = machines = cluster.start(count)
    assert cluster.commit(first)
    assert cluster.commit(first, IDLE)
    hold(cluster, first, ttl_ms=1000 * HOLD_S)
    idle_tokens = cluster.count_tokens(first, IDLE)
    for step_days in steps_days:
        jump(machines, step_days * DAY_MS)
        cluster.wait(20 // len(steps_days))
    cluster.restart(first)
    cluster.wait(HOLD_S - 60)
    assert held(machines) == [True] * copies
    assert cluster.count_tokens(first, IDLE) == idle_tokens > 0
    cluster.wait(80)
    assert held(machines) == [False] * copies
    assert cluster.count_tokens(first) > 0


def test_a_start_with_a_clock_that_is_behind_prolongs_no_hold(new_cluster):
    (machine,) = (cluster := new_cluster(ADDRESSES[:1], 1)).start(1)
    assert cluster.commit(machine)
    hold(cluster, machine, ttl_ms=1000 * HOLD_S)
    jump([machine], -400 * DAY_MS)
    cluster.restart(machine)
    cluster.wait(10)
    assert cluster.count_tokens(machine) > 0
    jump([machine], 400 * DAY_MS)
    cluster.wait(HOLD_S - 40)
    assert held([machine]) == [True]
    cluster.wait(40)
    assert (held([machine]), cluster.count_tokens(machine) > 0) == ([False], True)


def test_a_conversation_that_is_in_use_during_a_jump_keeps_its_hold(new_cluster):
    (machine,) = (cluster := new_cluster(ADDRESSES[:1], 1)).start(1)
    assert cluster.commit(machine, CHAT)
    hold(cluster, machine, ttl_ms=1000 * HOLD_S)
    keeper, (record,) = machine.agent.keeper, records(machine)
    turn = keeper.members.turn(record.facts.id)
    machine.agent.loop.wait_for(turn.acquire())
    jump([machine], 400 * DAY_MS)
    cluster.wait(5)
    keeper.ledger.save(record)
    machine.agent.loop.call_soon(turn.release)
    del turn  # collection passes over a conversation while its lock exists
    cluster.wait(5)
    assert held([machine]) == [True]


@pytest.mark.parametrize("count", [1, 3], ids=["one agent", "cluster"])
@pytest.mark.parametrize(
    "steps_days", [(1,), (400,), (400, 400), (400, -400), (-400, 400)], ids=str
)
def test_starts_with_a_wrong_clock_end_no_hold_and_no_conversation(new_cluster, count, steps_days):
    cluster = new_cluster(ADDRESSES[:count], copies := min(count, 2))
    first, *_ = machines = cluster.start(count)
    assert cluster.commit(first)
    assert cluster.commit(first, IDLE)
    hold(cluster, first, ttl_ms=1000 * HOLD_S)
    idle_tokens = cluster.count_tokens(first, IDLE)
    cluster.wait(100)
    for step_days in steps_days:
        for machine in machines:
            machine.agent.kill()
        jump(machines, step_days * DAY_MS)
        for machine in machines:
            cluster.restart(machine)
        cluster.wait(40 // len(steps_days))
    cluster.wait(HOLD_S - 180)
    assert held(machines) == [True] * copies
    assert cluster.count_tokens(first, IDLE) == idle_tokens > 0
    cluster.wait(80)
    assert held(machines) == [False] * copies
