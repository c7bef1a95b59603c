"""A persistent STORE waits for the other writer of a key, and takes over if that one fails."""

from __future__ import annotations

import zlib

import numpy as np
import pytest

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.tiering.room_state import PATIENCE_NS
from kvlane.capsule import CommandFlags, KeyStatus, Opcode
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent.capsule_host import BLOCK_BYTES, CapsuleHost, ServerRig, key_array

KEYS = key_array(1, 2, 3)
MS = 1_000_000
OK, EXISTS, ABORTED = KeyStatus.OK, KeyStatus.EXISTS, KeyStatus.ABORTED


def new_rig(**options) -> ServerRig:
    policy = make_policy("lru", 8)
    cold = BlockStore(capacity_blocks=8, block_bytes=BLOCK_BYTES, policy=policy, seed=1)
    return ServerRig(cold=cold, low_water_blocks=1, **options)


def reserve(store: BlockStore, keys):
    """Begin to write, as another lane does."""
    return store.reserve(keys, np.full(len(keys), BLOCK_BYTES))[0]


def publish(store: BlockStore, slots) -> None:
    store.publish(slots, np.zeros(len(slots), np.uint32), 0)


def begin(host: CapsuleHost, keys, **options) -> None:
    host.fill(positions := list(range(len(keys))), seed=host.session)
    descriptors = host.descriptors(*positions)
    host.send(Opcode.STORE, keys, descriptors, flags=CommandFlags.PERSISTENT, **options)


def answer(rig: ServerRig, host: CapsuleHost) -> list[int]:
    """Sync the published blocks that STOREs have asked for, and return a host's statuses."""
    rig.run_after(MS)
    rig.run()  # a turn that only posts counts as idle
    while rig.colder.awaited:
        awaited = rig.colder.awaited.pop()
        assert (rig.store.exist(awaited.keys) == OK).all()
        slots = reserve(rig.cold, awaited.keys)
        publish(rig.cold, slots[slots >= 0])
        rig.resume(awaited)
    (response,) = host.responses()
    assert rig.server.in_flight == 0
    return response.results["status"].tolist()


def is_waiting(rig: ServerRig, host: CapsuleHost) -> bool:
    rig.run_after(MS)
    rig.run()
    return not host.responses() and not rig.colder.awaited


def has_block(rig: ServerRig, host: CapsuleHost, key, position: int) -> bool:
    """Return whether the key has the bytes of this buffer."""
    assert rig.ask(host, Opcode.RETRIEVE, key[None], host.descriptors(9)).result == 1
    return np.array_equal(host.block(9), host.block(position))


@pytest.mark.parametrize("first_fails", [False, True])
@pytest.mark.parametrize("second_fails", [False, True])
def test_a_store_waits_for_each_writer_and_takes_over_from_those_that_fail(
    first_fails, second_fails
):
    (host,) = (rig := new_rig()).hosts
    slots = reserve(rig.store, KEYS[1:])
    begin(host, KEYS)
    for slot, fails in zip(slots[:, None], (first_fails, second_fails), strict=True):
        assert is_waiting(rig, host)
        assert rig.store.exist(KEYS[:1])[0] == OK
        rig.store.abort(slot) if fails else publish(rig.store, slot)
    statuses = answer(rig, host)
    assert statuses == [OK, OK if first_fails else EXISTS, OK if second_fails else EXISTS]
    assert all(has_block(rig, host, KEYS[at], at) for at in range(3) if statuses[at] == OK)


def test_a_store_waits_again_if_a_third_writer_takes_over_first():
    (host,) = (rig := new_rig()).hosts
    slots = reserve(rig.store, KEYS[:1])
    begin(host, KEYS[:1])
    assert is_waiting(rig, host)
    rig.store.abort(slots)
    slots = reserve(rig.store, KEYS[:1])
    assert is_waiting(rig, host)
    publish(rig.store, slots)
    assert answer(rig, host) == [EXISTS]


def test_a_store_takes_over_if_the_other_block_is_deleted_at_once():
    (host,) = (rig := new_rig()).hosts
    slots = reserve(rig.store, KEYS[:1])
    begin(host, KEYS[:1])
    assert is_waiting(rig, host)
    publish(rig.store, slots)
    rig.store.delete(KEYS[:1])
    assert answer(rig, host) == [OK]


@pytest.mark.parametrize("patience_ms", [0, 20, 1_000_000])
def test_a_writer_that_stalls_for_good_costs_only_its_key_and_the_patience(patience_ms):
    (host,) = (rig := new_rig()).hosts
    _, failing, ending = reserve(rig.store, KEYS)[:, None]
    begin(host, KEYS, part_offset=patience_ms)
    rig.run()
    rig.store.abort(failing)
    publish(rig.store, ending)
    rig.run_after(min(patience_ms * MS or PATIENCE_NS, PATIENCE_NS) - 2 * MS)
    assert is_waiting(rig, host)
    assert answer(rig, host) == [ABORTED, OK, EXISTS]
    begin(host, KEYS[:1])  # the row's next command has a patience of its own
    assert is_waiting(rig, host)


def test_a_cache_store_waits_for_no_writer():
    (host,) = (rig := new_rig()).hosts
    reserve(rig.store, KEYS[:1])
    response = rig.ask(host, Opcode.STORE, KEYS[:1], host.descriptors(0))
    assert response.results["status"].tolist() == [EXISTS]


def test_a_block_in_the_files_needs_no_wait_for_its_second_writer():
    (host,) = (rig := new_rig()).hosts
    publish(rig.cold, reserve(rig.cold, KEYS[:1]))
    reserve(rig.store, KEYS[:1])
    begin(host, KEYS[:1])
    rig.run()
    rig.resume(rig.colder.awaited.pop())
    assert answer(rig, host) == [EXISTS]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_key_twice_in_one_store_is_stored_once(is_damaged):
    (host,) = (rig := new_rig()).hosts
    host.fill([0, 1])
    descriptors = host.descriptors(0, 1)
    descriptors["checksum"] = zlib.crc32(host.block(0)) ^ is_damaged, zlib.crc32(host.block(1))
    flags = CommandFlags.PERSISTENT | CommandFlags.CHECKSUM
    host.send(Opcode.STORE, KEYS[[0, 0]], descriptors, flags=flags)
    rig.run()
    assert answer(rig, host) == ([KeyStatus.CHECKSUM_MISMATCH, OK] if is_damaged else [OK, EXISTS])
    assert has_block(rig, host, KEYS[0], int(is_damaged))


def test_two_stores_that_each_have_a_key_of_the_other_both_end():
    first, second = (rig := new_rig(hosts=2)).hosts
    slots = reserve(rig.store, KEYS[1:2])
    rig.fabric.hold(WrOpcode.RDMA_READ)
    begin(first, KEYS[:2])
    rig.run()
    rig.store.abort(slots)
    begin(second, KEYS[:2])
    rig.run()
    assert rig.store.stats().writing == 2
    rig.fabric.release()
    rig.run()
    assert (answer(rig, first), answer(rig, second)) == ([OK, EXISTS], [EXISTS, OK])


def test_a_store_that_takes_over_waits_for_room():
    (host,) = (rig := new_rig(capacity_blocks=2)).hosts
    slots = reserve(rig.store, KEYS[:1])
    begin(host, KEYS[:1])
    assert is_waiting(rig, host)
    rig.run_after(PATIENCE_NS - 5 * MS)
    rig.store.abort(slots)
    publish(rig.store, reserve(rig.store, KEYS[1:]))
    assert is_waiting(rig, host)
    rig.run_after(PATIENCE_NS // 2)
    rig.store.delete(KEYS[1:])
    assert answer(rig, host) == [OK]


@pytest.mark.parametrize("has_own_block", [False, True])
def test_a_store_takes_nothing_from_a_deregistered_region(has_own_block):
    (host,) = (rig := new_rig()).hosts
    slots, ended = reserve(rig.store, KEYS[:1]), []
    rig.fabric.hold(WrOpcode.RDMA_READ)
    begin(host, KEYS[: 1 + has_own_block])
    rig.run()
    rig.server.deregister(host.session, [host.region.rkey], lambda: ended.append(True))
    rig.fabric.release()
    assert is_waiting(rig, host)
    rig.store.abort(slots)
    assert answer(rig, host) == [KeyStatus.BAD_REGION, *[OK] * has_own_block]
    assert ended


def test_a_session_may_end_while_its_store_waits_for_a_writer():
    (host,) = (rig := new_rig()).hosts
    slots = reserve(rig.store, KEYS[:1])
    begin(host, KEYS)
    assert is_waiting(rig, host)
    rig.server.close(host.session)
    rig.store.abort(slots)
    rig.run_after(MS)
    assert (rig.failures, rig.store.stats().writing) == ([], 0)
