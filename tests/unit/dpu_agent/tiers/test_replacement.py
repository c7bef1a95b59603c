"""A replacement leaves the files with a readable block: the successor, or else the former one."""

import zlib

import numpy as np
import pytest

from dpu_agent.tiers.movers.replacement import Replacement
from tests.support.agent.capsule_host import key_array
from tests.support.storage.lower_tier_rig import BLOCK_BYTES, StackRig

KEYS, FORMER, SUCCESSOR = key_array(1), 1, 2


def begun(rig):
    rig.store(FORMER)
    rig.leave(FORMER)
    replacement = Replacement(KEYS, [rig.hot, rig.warm], rig.mover, rig.lower)
    rig.mover.want(KEYS, rig.mover.end, rig.now)
    replacement.begin(lambda: None)
    rig.step()
    return replacement


def store_successor(rig):
    slots, _ = rig.hot.reserve(KEYS, np.array([BLOCK_BYTES]))
    (payload := rig.payload(int(slots[0])))[:] = SUCCESSOR
    rig.hot.publish(slots, np.array([zlib.crc32(payload)], np.uint32), rig.now)


def replace(rig, replacement):
    store_successor(rig)
    rig.step()
    replacement.end(lambda: None)
    rig.step()


def read(rig):
    assert rig.lower.lower.has(KEYS).all()
    rig.mover.want(KEYS, rig.mover.end, rig.now)
    rig.step()
    assert [each[1][0] for each in rig.medium.blocks.values()] == [rig.content(1)]
    return rig.content(1)


def test_a_read_does_not_keep_the_successor_from_the_files():
    replacement = begun(rig := StackRig())
    rig.mover.want(KEYS, rig.mover.end, rig.now)
    replace(rig, replacement)
    assert read(rig) == SUCCESSOR


@pytest.mark.parametrize("deletes", [False, True])
def test_compaction_may_move_a_block_whose_successor_waits_in_vain(deletes):
    replacement = begun(rig := StackRig())
    rig.medium.is_full = True
    replace(rig, replacement)
    rig.medium.move_all()
    rig.step()
    if deletes:
        rig.mover.delete(KEYS, lambda _is_durable: None, rig.now)
    rig.now += 6 * 10**9
    rig.step()
    assert not rig.medium.blocks if deletes else read(rig) == FORMER


def test_a_withdrawn_successor_leaves_the_former_block():
    replacement = begun(rig := StackRig())
    store_successor(rig)
    rig.sink(FORMER)
    rig.lower.keep(KEYS, lambda: None)
    for store in rig.hot, rig.warm:
        store.delete(KEYS)
    replacement.end(lambda: None)
    rig.step()
    assert read(rig) == FORMER


def test_a_pinned_block_stays_if_the_files_have_no_other_slot():
    replacement = begun(rig := StackRig(cold=1))
    rig.mover.hold_copies(KEYS)
    replace(rig, replacement)
    assert read(rig) == FORMER


def test_a_read_that_waits_beyond_a_replacement_gets_the_block():
    rig, both, wishes = StackRig(), key_array(1, 3), []
    rig.store(3)
    rig.leave(3)
    replacement = begun(rig)
    written, _ = rig.warm.reserve(both[1:], np.array([BLOCK_BYTES]))  # the read waits for this
    rig.lower.want(both, wishes.append, rig.now)
    assert not wishes
    replacement.end(lambda: None)
    rig.warm.abort(written)
    rig.step()
    assert [(len(each.pins), each.refusals) for each in wishes] == [(2, {})]
