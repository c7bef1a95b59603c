"""A DELETE cancels the STOREs that are writing its keys, and waits for none of them."""

from __future__ import annotations

import numpy as np
import pytest

from kvlane.capsule import KeyStatus, Opcode
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent.capsule_host import BLOCK_BYTES, CapsuleHost, ServerRig, key_array

KEYS = key_array(1, 2, 3)
OK, NOT_FOUND, ABORTED = KeyStatus.OK, KeyStatus.NOT_FOUND, KeyStatus.ABORTED


def begin_store(rig: ServerRig, host: CapsuleHost, keys) -> None:
    """Send a STORE that stalls in its READs."""
    rig.fabric.hold(WrOpcode.RDMA_READ)
    host.fill(positions := list(range(len(keys))), seed=host.session)
    host.send(Opcode.STORE, keys, host.descriptors(*positions))
    rig.run()


def statuses_after_release(rig: ServerRig, host: CapsuleHost) -> list[int]:
    rig.fabric.release()
    rig.run()
    (response,) = host.responses()
    return response.results["status"].tolist()


def test_a_delete_cancels_only_its_keys_of_a_store():
    writer, other = (rig := ServerRig(hosts=2)).hosts
    begin_store(rig, writer, KEYS)
    assert rig.ask(other, Opcode.DELETE, KEYS[[1, 1]]).results.tolist() == [NOT_FOUND] * 2
    assert rig.store.stats().writing == 3  # the READ may still write to the slot
    assert statuses_after_release(rig, writer) == [OK, ABORTED, OK]
    assert rig.store.exist(KEYS).tolist() == [OK, NOT_FOUND, OK]
    assert (rig.store.stats().writing, rig.store.free_slots, rig.failures) == (0, 14, [])


@pytest.mark.parametrize("first_dies", [False, True])
def test_a_store_after_the_delete_gets_the_key_while_the_cancelled_one_stalls(first_dies):
    first, second = (rig := ServerRig(hosts=2)).hosts
    begin_store(rig, first, KEYS[:1])
    rig.ask(second, Opcode.DELETE, KEYS[:1])
    begin_store(rig, second, KEYS[:1])
    if first_dies:
        rig.server.close(first.session)
    assert statuses_after_release(rig, second) == [OK]
    assert rig.ask(second, Opcode.RETRIEVE, KEYS[:1], second.descriptors(9)).result == 1
    assert np.array_equal(second.block(9), second.block(0))
    assert (rig.store.stats().writing, rig.store.free_slots, rig.failures) == (0, 15, [])


def test_a_delete_leaves_the_slots_of_other_writers_than_lanes():
    (host,) = (rig := ServerRig()).hosts
    slots, _ = rig.store.reserve(KEYS, np.full(3, BLOCK_BYTES))
    rig.ask(host, Opcode.DELETE, KEYS)
    rig.store.publish(slots, np.zeros(3, np.uint32), 0)
    assert (rig.store.exist(KEYS) == OK).all()


def test_a_lane_for_nvme_has_no_store_cancelled():
    writer, other = (rig := ServerRig(hosts=2)).hosts
    rig.server.spare_stores()
    begin_store(rig, writer, KEYS)
    rig.ask(other, Opcode.DELETE, KEYS)
    rig.store.cancel_stores(KEYS)
    assert statuses_after_release(rig, writer) == [OK] * 3
