"""Numbers of batches, what is kept of them, and what who has missed some is sent."""

from __future__ import annotations

from dpu_agent.telemetry.events.event_log import EventLog, Numbered

FIRST = 1000
EVERYTHING = b"everything"


def log_of(count: int, most_batches: int = 4, snapshot_bytes: int = 1000) -> EventLog:
    log = EventLog(FIRST, most_batches)
    for number in range(count):
        assert log.append(b"%d" % number, snapshot_bytes) == FIRST + number
    return log


def since(log: EventLog, wanted: int) -> list[Numbered]:
    return list(log.since(wanted, lambda: EVERYTHING))


def test_what_was_missed_comes_again_in_its_order() -> None:
    assert since(log_of(3), FIRST + 1) == [(FIRST + 1, b"1"), (FIRST + 2, b"2")]


def test_who_has_all_gets_nothing() -> None:
    assert since(log_of(3), FIRST + 3) == []


def test_who_begins_gets_everything_as_of_the_last_batch() -> None:
    assert since(log_of(3), 0) == [(FIRST + 2, EVERYTHING)]


def test_who_has_missed_more_than_is_kept_gets_everything() -> None:
    log = log_of(6, most_batches=4)
    assert since(log, FIRST + 1) == [(FIRST + 5, EVERYTHING)]
    assert [number for number, _ in since(log, FIRST + 2)] == [FIRST + n for n in range(2, 6)]


def test_who_comes_from_a_later_time_gets_everything() -> None:
    assert since(log_of(3), FIRST + 4) == [(FIRST + 2, EVERYTHING)]


def test_no_more_is_kept_than_everything_would_take() -> None:
    log = EventLog(FIRST, most_batches=100)
    for _ in range(5):
        log.append(bytes(10), snapshot_bytes=25)
    assert len(since(log, FIRST + 3)) == 2
    assert since(log, FIRST + 2) == [(FIRST + 4, EVERYTHING)]
