"""Only blocks that a full lower tier refuses wait for room, and none waits for ever."""

from __future__ import annotations

import pytest

from tests.support.agent.capsule_host import key_array
from tests.support.storage.tier_rig import Rig

LOOK_NS = 5_000_000
LONG_NS = 5_000_000_000


def full_rig(*colder: int) -> Rig:
    """Files that take no more, with some blocks that are in memory too."""
    rig = Rig()
    rig.store(*colder)
    rig.mover.keep(key_array(*colder), lambda: None, persistent=False)
    rig.step()
    rig.medium.is_full = True
    return rig


def keep(rig: Rig, *keys: int) -> list[bool]:
    """Whether it was told, and of each key then whether it lies colder."""
    told: list[bool] = []
    rig.mover.keep(key_array(*keys), lambda: told.extend(rig.places(key)[1] for key in keys))
    rig.step()
    return told


def pass_time(rig: Rig, nanoseconds: int) -> None:
    rig.now += nanoseconds
    rig.step()


def test_what_somebody_waits_for_is_written_once_there_is_room() -> None:
    rig = full_rig(1, 2, 3)
    rig.store(4, 5)
    rig.is_short = True
    told = keep(rig, 4, 5)
    assert told == []
    # By the policy, as for blocks that come.
    assert [rig.places(key)[1] for key in (1, 2, 3)] == [False] * 3
    assert rig.full > 0
    assert rig.mover.next_step_in_ns(rig.now) == LOOK_NS
    rig.medium.is_full = False
    pass_time(rig, LOOK_NS)
    assert told == [True, True]
    assert [rig.places(key) for key in (4, 5)] == [(True, True)] * 2
    assert rig.mover.next_step_in_ns(rig.now) is None


def test_nobody_waits_for_ever_nor_twice_in_vain() -> None:
    rig = full_rig(1)
    rig.store(2, 3, 4, 5)
    told = keep(rig, 2)
    pass_time(rig, LONG_NS - LOOK_NS)
    assert told == []
    pass_time(rig, LOOK_NS)
    assert told == [False]
    assert keep(rig, 3) == [False]
    rig.medium.is_full = False
    assert keep(rig, 4) == [True]
    rig.medium.is_full = True
    assert keep(rig, 5) == []


def test_while_blocks_wait_for_room_only_those_with_a_copy_leave_memory() -> None:
    rig = Rig(hot=64)
    rig.store(*range(1, 61))
    rig.mover.keep(key_array(2, 6), lambda: None)
    rig.step()
    rig.medium.is_full = True
    rig.store(*range(61, 65))
    for _ in range(3):
        pass_time(rig, LOOK_NS)
    assert [rig.places(key) for key in (2, 6)] == [(False, True)] * 2
    assert (rig.free(), rig.mover.figures.dropped) == (2, 0)
    rig.medium.is_full = False
    pass_time(rig, LOOK_NS)
    assert [rig.places(key) for key in (1, 3, 4)] == [(False, True)] * 3
    assert (rig.free(), rig.mover.figures.dropped, rig.mover.figures.demoted) == (5, 0, 5)


@pytest.mark.parametrize("is_full", [True, False])
def test_a_block_that_is_deleted_while_it_waits_is_nowhere(is_full: bool) -> None:
    rig = full_rig(1)
    rig.store(2)
    kept = keep(rig, 2)
    told: list[bool] = []
    rig.hot.delete(key_array(2))
    rig.mover.delete(key_array(2), told.append, rig.now)
    rig.medium.is_full = is_full
    pass_time(rig, LONG_NS)
    assert (kept, told) == ([False], [True])
    assert rig.places(2) == (False, False)
    assert len(rig.medium.blocks) == 1
