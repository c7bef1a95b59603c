"""Slots that are wanted at once: what is lost for them, and that it is counted."""

from __future__ import annotations

from tests.support.agent.capsule_host import key_array
from tests.support.storage.lower_tier_rig import StackRig
from tests.support.storage.tier_rig import Rig


def test_what_lies_lower_too_leaves_before_what_would_be_lost() -> None:
    rig = Rig(hot=4)
    rig.store(1, 2, 3)
    rig.mover.keep(key_array(3), lambda: None)
    rig.step()
    rig.store(4)
    rig.mover.make_room(rig.hot.block_bytes)
    assert [rig.places(key)[0] for key in (1, 2, 3, 4)] == [True, True, False, True]
    assert rig.mover.figures.dropped == 0
    rig.mover.make_room(2 * rig.hot.block_bytes)
    assert [rig.places(key) for key in (1, 2, 3)] == [(False, False), (True, False), (False, True)]
    assert rig.mover.figures.dropped == 1
    assert rig.hot.stats().pinned == 0


def test_a_block_that_lies_two_tiers_lower_is_not_lost() -> None:
    rig = StackRig(hot=2)
    rig.store(1, 2)
    rig.mover.keep(key_array(1, 2), lambda: None)
    rig.step()
    rig.store(*(key for key in (1, 2) if "h" not in rig.places(key)))
    rig.warm.delete(key_array(1, 2))
    rig.upper.make_room(2 * rig.hot.block_bytes)
    assert rig.hot.free_blocks == 2
    assert rig.upper.figures.dropped == 0
    assert [rig.places(key) for key in (1, 2)] == ["c", "c"]
