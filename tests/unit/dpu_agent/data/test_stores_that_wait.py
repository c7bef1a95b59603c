"""A STORE that finds no free slots waits for those of blocks that leave for a colder tier."""

from __future__ import annotations

import numpy as np
import pytest

from kvlane.capsule import CommandFlags, KeyStatus, Opcode
from kvlane.verbs.enums import WrOpcode
from tests.support.capsule_host import CapsuleHost, ServerRig, key_array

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
    (awaited,) = rig.colder.awaited
    assert (awaited.opcode, awaited.wants_slots) == (Opcode.STORE, True)
    assert awaited.keys.tolist() == KEYS[SLOTS:].tolist()
    assert rig.ask(host, Opcode.EXIST, KEYS).result == SLOTS
    assert rig.store.stats().evicted == 0


def test_it_goes_on_as_slots_become_free() -> None:
    rig, host = begun()
    for turn in range(2):
        rig.store.delete(KEYS[turn : turn + 1])
        assert host.responses() == []
        rig.resume(rig.colder.awaited[turn])
    (response,) = host.responses()
    assert response.results["status"].tolist() == [KeyStatus.OK] * len(KEYS)
    assert len(rig.colder.awaited) == 2
    retrieve(rig, host, *range(2, len(KEYS)))
    assert rig.store.stats().evicted == rig.store.stats().refused == 0


def test_slots_that_come_early_wait_for_what_is_being_read() -> None:
    rig = ServerRig(capacity_blocks=1, low_water_blocks=1)
    (host,) = rig.hosts
    host.fill([0, 1])
    rig.fabric.hold(WrOpcode.RDMA_READ)
    host.send(Opcode.STORE, KEYS[:2], host.descriptors(0, 1))
    rig.run()
    rig.server.resume(rig.colder.awaited[0], 0, succeeded=False)
    rig.fabric.release()
    rig.run()
    (response,) = host.responses()
    assert response.results["status"].tolist() == [KeyStatus.OK, KeyStatus.NO_SPACE]
    retrieve(rig, host, 0)


def test_who_has_waited_long_enough_pushes_others_out_but_not_its_own() -> None:
    rig = ServerRig(capacity_blocks=SLOTS, low_water_blocks=1)
    (host,) = rig.hosts
    host.fill([0, 1, 2, 3, 4])
    rig.ask(host, Opcode.STORE, KEYS[:2], host.descriptors(0, 1))
    host.send(Opcode.STORE, KEYS[2:], host.descriptors(2, 3, 4, 5))
    rig.run()
    rig.server.resume(rig.colder.awaited[0], 0, succeeded=False)
    rig.run()
    (response,) = host.responses()
    assert response.result == len(KEYS[2:]) == SLOTS
    assert rig.store.displaced_blocks == 2
    assert rig.ask(host, Opcode.MATCH, KEYS[2:]).result == SLOTS


def test_who_comes_later_waits_behind_those_that_wait() -> None:
    rig = ServerRig(capacity_blocks=SLOTS, low_water_blocks=1)
    (host,) = rig.hosts
    rig.store.let_wait(1)
    host.send(Opcode.STORE, KEYS[:1], host.descriptors(0))
    rig.run()
    assert host.responses() == []
    rig.resume(rig.colder.awaited[0])
    (response,) = host.responses()
    assert response.result == 1


def test_who_has_waited_long_enough_is_told_that_all_slots_are_taken() -> None:
    rig, host = begun()
    slots = rig.store.pin(KEYS[:SLOTS], 0)
    rig.server.resume(rig.colder.awaited[0], 0, succeeded=False)
    rig.run()
    (response,) = host.responses()
    assert response.results["status"].tolist() == [KeyStatus.OK] * SLOTS + [KeyStatus.NO_SPACE] * 2
    rig.store.unpin(slots, rig.store.generations(slots))


def test_what_another_host_has_stored_meanwhile_exists() -> None:
    rig, host = begun()
    rig.store.delete(KEYS[:2])
    rig.ask(host, Opcode.STORE, KEYS[SLOTS:], host.descriptors(0, 1))
    rig.resume(rig.colder.awaited[0])
    (response,) = host.responses()
    assert response.results["status"].tolist()[SLOTS:] == [KeyStatus.EXISTS] * 2


def test_a_persistent_store_waits_for_slots_and_then_for_files() -> None:
    rig, host = begun(CommandFlags.PERSISTENT)
    rig.store.delete(KEYS[:2])
    rig.resume(rig.colder.awaited[0])
    assert host.responses() == []
    _, awaited = rig.colder.awaited
    assert (awaited.wants_slots, len(awaited.keys)) == (False, len(KEYS))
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
    rig.resume(rig.colder.awaited[0])
    assert rig.failures == []
    assert rig.store.stats().writing == 0
