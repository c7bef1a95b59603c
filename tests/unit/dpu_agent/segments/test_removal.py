"""Removals that the medium has no room for: tried again, and not for ever."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from dpu_agent.data.tiering.room_state import LONGEST_WAIT_NS
from dpu_agent.segments.requests import Completion, ItemStatus
from dpu_agent.tiers.ssd.medium import DurableNotes


class Medium:
    """Remembers what it was asked to bury."""

    def __init__(self) -> None:
        self.asked: list[Sequence[bytes]] = []

    def bury(self, keys: Sequence[bytes]) -> int:
        self.asked.append(keys)
        return len(self.asked)


def ended(ticket: int, status: ItemStatus) -> Completion:
    return Completion(ticket, (status,), (), ())


def test_what_finds_no_room_is_tried_by_itself_until_it_has_waited_long_enough() -> None:
    medium: Any = Medium()
    told: list[bool] = []
    removals = DurableNotes(medium.bury, lambda: None)
    removals.begin([b"a"], told.append)
    assert removals.next_try_in_ns() is None
    for now in (5, LONGEST_WAIT_NS):
        assert removals.finish(ended(len(medium.asked), ItemStatus.NO_SPACE))
        assert removals.next_try_in_ns() is not None
        removals.try_again(now)
    assert (len(medium.asked), told) == (3, [])
    removals.finish(ended(3, ItemStatus.NO_SPACE))
    removals.try_again(LONGEST_WAIT_NS + 5)
    assert (len(medium.asked), told) == (3, [False])
    assert removals.next_try_in_ns() is None
