"""A STORE that finds no free slots waits for those of blocks that leave for a colder tier."""

from __future__ import annotations

import numpy as np
import pytest

from dpu_agent.data.tiering.room_state import LANE_POLL_NS, PATIENCE_NS
from kvlane.capsule import CommandFlags, KeyStatus, Opcode
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent.capsule_host import CapsuleHost, ServerRig, key_array

SLOTS = 4
KEYS = key_array(*range(1, SLOTS + 3))
"""Two more than there are slots."""


def begun(flags: CommandFlags = CommandFlags(0)) -> tuple[ServerRig, CapsuleHost]:  # noqa: B008
    """A store of all keys, of which the first fill the memory."""
    rig = ServerRig(capacity_blocks=SLOTS, low_water_blocks=1)
    (host,) = rig.hosts
    positions = range(len(KEYS))
    host.fill(list(positions))
    host.send(Opcode.STORE, KEYS, host.descriptors(*positions), flags=flags)
    rig.run()
    return rig, host


def retrieve(rig: ServerRig, host: CapsuleHost, *positions: int) -> None:
    """And compare."""
    there = [position + len(KEYS) for position in positions]
    response = rig.ask(host, Opcode.RETRIEVE, KEYS[list(positions)], host.descriptors(*there))
    assert response.result == len(positions)
    for position, copy in zip(positions, there, strict=True):
        assert np.array_equal(host.block(position), host.block(copy))


def test_what_has_slots_is_seen_while_the_rest_waits() -> None:
    rig, host = begun()
    assert host.responses() == []
    assert rig.colder.awaited == []
    assert rig.colder.queue.count("awaited_bytes") == 2 * rig.store.block_bytes
    assert rig.ask(host, Opcode.EXIST, KEYS).result == SLOTS
    assert rig.store.stats().evicted == 0


def test_it_goes_on_as_slots_become_free() -> None:
    rig, host = begun()
    for turn in range(2):
        rig.store.delete(KEYS[turn : turn + 1])
        assert host.responses() == []
        rig.run_after(LANE_POLL_NS)
    (response,) = host.responses()
    assert response.results["status"].tolist() == [KeyStatus.OK] * len(KEYS)
    assert rig.colder.awaited == []
    retrieve(rig, host, *range(2, len(KEYS)))
    assert rig.store.stats().evicted == rig.store.stats().refused == 0


def test_a_store_whose_reads_are_stuck_holds_no_place_in_the_queue() -> None:
    rig = ServerRig(capacity_blocks=1, low_water_blocks=1)
    (host,) = rig.hosts
    host.fill([0, 1])
    rig.fabric.hold(WrOpcode.RDMA_READ)
    host.send(Opcode.STORE, KEYS[:2], host.descriptors(0, 1))
    rig.run()
    assert not rig.store.has_waiting
    rig.fabric.release()
    rig.run_after(PATIENCE_NS)
    (response,) = host.responses()
    assert response.results["status"].tolist() == [KeyStatus.OK, KeyStatus.NO_SPACE]
    retrieve(rig, host, 0)


def test_who_has_waited_long_enough_is_told_that_all_slots_are_taken() -> None:
    rig, host = begun()
    slots = rig.store.pin(KEYS[:SLOTS], 0)
    rig.run_after(PATIENCE_NS)
    (response,) = host.responses()
    assert response.results["status"].tolist() == [KeyStatus.OK] * SLOTS + [KeyStatus.NO_SPACE] * 2
    rig.store.unpin(slots, rig.store.generations(slots))


def test_what_another_host_has_stored_meanwhile_exists() -> None:
    rig, host = begun()
    rig.store.delete(KEYS[:3])
    slots, _ = rig.store.reserve(KEYS[SLOTS:], np.full(2, rig.store.block_bytes))
    rig.store.publish(slots, np.zeros(2, np.uint32), 0)
    rig.run_after(LANE_POLL_NS)
    (response,) = host.responses()
    assert response.results["status"].tolist()[SLOTS:] == [KeyStatus.EXISTS] * 2


def test_a_persistent_store_waits_for_slots_and_then_for_files() -> None:
    rig, host = begun(CommandFlags.PERSISTENT)
    rig.store.delete(KEYS[:2])
    rig.run_after(LANE_POLL_NS)
    assert host.responses() == []
    (awaited,) = rig.colder.awaited
    assert len(awaited.keys) == len(KEYS)
    rig.resume(awaited)
    (response,) = host.responses()
    assert response.results["status"].tolist() == [KeyStatus.NOT_PERSISTENT] * len(KEYS)


@pytest.mark.parametrize("kept", [1, SLOTS])
def test_slots_that_are_kept_are_left_to_others(kept: int) -> None:
    rig = ServerRig(capacity_blocks=SLOTS, low_water_blocks=1)
    rig.store.keep_free(kept)
    (host,) = rig.hosts
    host.send(Opcode.STORE, KEYS[:SLOTS], host.descriptors(*range(SLOTS)))
    rig.run()
    # One at least is for Stores, or none would ever end.
    assert rig.store.free_blocks == min(kept, SLOTS - 1)
    assert rig.store.open_blocks == 0


def test_a_session_may_end_while_its_store_waits() -> None:
    rig, host = begun()
    rig.server.close(host.session)
    assert not rig.store.has_waiting
    rig.run_after(LANE_POLL_NS)
    assert rig.failures == []
    assert rig.store.stats().writing == 0
