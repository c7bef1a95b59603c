"""The order of loads and saves, and the saves that are dropped."""

from collections import deque
from random import Random

import pytest

from host_driver.integrations.mover.jobs import Job
from host_driver.integrations.mover.order import LOADS_PER_SAVE, TURNS_PER_AGE, LoadLine, SaveLine
from kvlane.limits import MAX_SAVE_BACKLOG_BYTES

LIMIT_S = 3


def job(request, batches, batch_bytes=1):
    made = Job()
    made.request = request
    made.batches = batches
    made.nbytes = batches * batch_bytes
    return made


def lines(most_bytes=MAX_SAVE_BACKLOG_BYTES):
    loads = LoadLine(2, LIMIT_S)
    return loads, SaveLine(2, LIMIT_S, loads, most_bytes)


def served(line, turns=10_000):
    """Run some turns, and return the request of each batch."""
    requests = ""
    while turns and (turn := line.take()):
        turns -= 1
        line.finish(turn, None)
        requests += "" if turn.batch is None else turn.entry.job.request
    return requests


def test_a_short_load_waits_only_for_the_two_batches_in_flight():
    loads, _ = lines()
    loads.add(job("l", 2000), 0)
    first, _, third = (loads.take() for _ in range(3))
    assert third is None
    loads.add(job("s", 1), 0)
    loads.finish(first, None)
    assert loads.take().entry.job.request == "s"


def depths(loads, batch_times_s):
    """Return the batches in flight after each one that has arrived at the given pace."""
    flying, found = deque(iter(loads.take, None)), []
    for batch_s in batch_times_s:
        turn = flying.popleft()
        loads.note_duration(turn, turn.flying * batch_s)
        loads.finish(turn, None)
        flying.extend(iter(loads.take, None))
        found.append(len(flying))
    return found


@pytest.mark.parametrize(
    ("batch_times_ms", "expected"),
    [
        ([2] * 6, [3, 4, 5, 6, 6, 6]),
        ([4.5] * 4, [3, 4, 4, 4]),
        ([25] * 3, [2, 2, 2]),
        ([2, 200, 200], [3, 2, 2]),
        ([2] * 4 + [25] * 5, [3, 4, 5, 6, 5, 4, 3, 2, 2]),
    ],
)
def test_the_batches_in_flight_follow_the_links_pace(batch_times_ms, expected):
    loads = LoadLine(2, LIMIT_S, most_slots=6)
    loads.add(job("l", 2000), 0)
    assert depths(loads, [each / 1e3 for each in batch_times_ms]) == expected


def test_short_loads_do_not_pass_for_a_fast_link():
    loads = LoadLine(2, LIMIT_S, most_slots=6)
    for _ in range(9):
        loads.add(job("s", 1), 0)
    assert depths(loads, [0.001] * 5) == [2] * 5


@pytest.mark.parametrize(("direction", "order"), [(0, "bccaaa"), (1, "aaabcc")])
def test_the_shortest_load_goes_first_and_saves_stay_in_order(direction, order):
    line = lines()[direction]
    for request, batches in zip("abc", (3, 1, 2), strict=True):
        line.add(job(request, batches), 0)
    assert served(line) == order


def test_equal_loads_end_one_by_one():
    loads, _ = lines()
    for request in "abc":
        loads.add(job(request, 3), 0)
    assert served(loads) == "aaabbbccc"


def test_a_load_that_is_nearly_done_stays_before_a_shorter_one():
    loads, _ = lines()
    loads.add(job("l", 20), 0)
    served(loads, 18)
    loads.add(job("s", 3), 0)
    assert served(loads) == "llsss"


@pytest.mark.parametrize("batches", [2, 10, 100])
def test_a_stream_of_short_loads_starves_no_long_one(batches):
    loads, _ = lines()
    loads.add(job("l", batches), 0)
    order = ""
    for _ in range((TURNS_PER_AGE + 1) * batches):
        loads.add(job("s", 1), 0)
        order += served(loads, 1)
    assert order[0] == "s"
    assert order.count("l") == batches


@pytest.mark.parametrize("turns", [None, 0, 2, 5])
def test_a_cancelled_load_ends_before_all_others(turns):
    loads, _ = lines()
    cancelled = job("c", 9)
    if turns is not None:  # else it still waits for the device
        loads.add(cancelled, 0)
        served(loads, turns)
    loads.add(job("s", 1), 0)
    cancelled.is_cancelled = True
    loads.cancel(cancelled)
    if turns is None:
        loads.add(cancelled, 0)
    turn = loads.take()
    assert (turn.entry.job, turn.batch, turn.is_last) == (cancelled, None, True)
    loads.finish(turn, 0)
    loads.cancel(cancelled)
    assert served(loads) == "s"


def test_saves_yield_to_loads_and_do_not_starve():
    loads, saves = lines()
    loads.add(job("l", 2 * LOADS_PER_SAVE), 0)
    saves.add(job("s", 5), 0)
    order = "".join(served(saves) + served(loads, 1) for _ in range(20))
    assert order == ("s" + "l" * LOADS_PER_SAVE) * 2 + "sss"


def test_a_full_backlog_drops_the_newest_save_and_those_behind_its_gap():
    _, saves = lines(most_bytes=4)
    assert [saves.add(job(request, 2), 0) for request in "abb"] == [True, True, False]
    assert served(saves, 2) == "aa"
    assert [saves.add(job(request, 1), 0) for request in "ba"] == [False, True]
    assert served(saves) == "bba"
    assert saves.add(job("b", 100), 0)


def test_the_backlog_holds_100_000_tokens_however_long_they_wait():
    _, saves = lines()
    assert all(saves.add(job("a", 10, 2 << 20), now_s) for now_s in range(625))
    assert len(served(saves)) == 100_000 // 16


def test_a_lasting_lack_of_room_drops_the_old_saves_and_their_sequels():
    _, saves = lines()
    for request, now_s in zip("ababc", (0, 0, 2, 2, 2), strict=True):
        saves.add(job(request, 2), now_s)
    turn = saves.take()
    assert saves.note_no_room(turn.entry, LIMIT_S - 1)
    assert not saves.note_no_room(turn.entry, LIMIT_S)
    saves.finish(turn, None)
    assert served(saves) == "cc"


@pytest.mark.parametrize("seed", range(5))
def test_every_job_ends_once_after_a_prefix_of_its_batches(seed):
    rng = Random(seed)
    loads, saves = lines(most_bytes=8)
    flying = {loads: deque(), saves: deque()}
    moved = {}
    for step in range(2000):
        line = rng.choice([loads, saves])
        if step < 1000 and rng.random() < 0.15:
            if line.add(new := job(rng.choice("abc"), rng.randrange(5)), step / 10):
                moved[new] = 0
        elif turn := line.take():
            flying[line].append(turn)
        elif flying[line]:
            turn = flying[line].popleft()
            if line is saves and rng.random() < 0.2:
                saves.note_no_room(turn.entry, step / 10)
            line.finish(turn, rng.choice([None, 2]))
            assert turn.batch in (None, moved[turn.entry.job])
            moved[turn.entry.job] += 1
            if turn.is_last:
                del moved[turn.entry.job]
        assert saves.backlog_bytes == sum(each.nbytes for each in moved) or loads.jobs
        assert saves.backlog_bytes < 8 + 4
    assert not moved
