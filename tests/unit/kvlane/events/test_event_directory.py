"""A router's view of one publisher, with missed and replayed batches."""

from __future__ import annotations

from kvlane.events.directory import BlockDirectory
from kvlane.events.hashes import number_of
from kvlane.events.wire import AllCleared, BlocksRemoved, BlocksStored, Event, EventBatch


def batch(time_s: float, *events: Event) -> EventBatch:
    return EventBatch(time_s, events)


def followed(*batches: EventBatch) -> BlockDirectory:
    directory = BlockDirectory()
    for number, each in enumerate(batches):
        assert directory.take(number, each)
    return directory


def test_the_longest_unbroken_prefix_counts() -> None:
    directory = followed(batch(1, BlocksStored([1, 2, 4])))
    assert directory.match([1, 2, 3, 4]) == 2
    assert directory.match([3]) == 0
    assert 4 in directory
    assert len(directory) == 3


def test_a_hash_in_bytes_is_found_where_numbers_are_published() -> None:
    names = [bytes(24) + bytes([number] * 8) for number in range(3)]
    directory = followed(batch(1, BlocksStored([number_of(name) for name in names[:2]])))
    assert directory.match(names) == 2
    assert names[2] not in directory


def test_a_block_that_an_engine_has_twice_is_there_until_both_are_gone() -> None:
    directory = followed(batch(1, BlocksStored([1]), BlocksStored([1]), BlocksRemoved([1, 9])))
    assert 1 in directory
    directory.take(1, batch(2, BlocksRemoved([1])))
    assert len(directory) == 0


def test_lesser_groups_do_not_count() -> None:
    directory = followed(
        batch(1, BlocksStored([1], group=0), BlocksStored([2], group=1)),
        batch(2, BlocksRemoved([1], group=1)),
    )
    assert directory.match([1, 2]) == 1


def test_a_gap_is_noticed_and_closed_by_a_replay() -> None:
    directory = followed(batch(1, BlocksStored([1])))
    third = batch(3, BlocksStored([3]))
    assert not directory.take(2, third)
    assert directory.wanted == 1
    directory.take_replayed(1, batch(2, BlocksRemoved([1]), BlocksStored([2])))
    directory.take_replayed(2, third)
    assert directory.take(2, third)  # it waited meanwhile
    assert [block in directory for block in (1, 2, 3)] == [False, True, True]


def test_a_replay_that_does_not_reach_back_leaves_what_is_certain() -> None:
    directory = followed(batch(1, BlocksStored([1])))
    directory.take_replayed(5, batch(6, BlocksStored([5])))
    assert [block in directory for block in (1, 5)] == [False, True]
    assert directory.wanted == 6


def test_a_publisher_that_clears_needs_no_replay() -> None:
    directory = followed(batch(1, BlocksStored([1])))
    assert directory.take(7, batch(2, AllCleared(), BlocksStored([2])))
    assert [block in directory for block in (1, 2)] == [False, True]


def test_an_engine_that_counts_from_0_again_has_begun_anew() -> None:
    directory = followed(batch(1, BlocksStored([1])), batch(2, BlocksStored([2])))
    assert not directory.take(1, batch(9, BlocksStored([3])))
    assert (directory.wanted, len(directory)) == (0, 0)
