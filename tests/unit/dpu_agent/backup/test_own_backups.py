"""The ages of an agent's own backups, beside those of others and under a wrong clock."""

import pytest

from dpu_agent.backup.own_backups import OwnBackups, is_due
from dpu_agent.backup.repository import made_ms

NOON, ONE, NEXT_YEAR = "20270101-120000-000", "20270101-130000-000", "20280101-120000-000"
HOUR_MS = 3_600_000


class Clocks:
    def __init__(self):
        self.wall_ms, self.monotonic_ms = made_ms(ONE), 0
        self.own = OwnBackups(b"own", lambda: self.wall_ms, lambda: self.monotonic_ms)


def test_backups_of_other_logs_count_only_when_they_are_restored():
    own, listed = Clocks().own, {NOON: b"former", ONE: b"other"}
    own.follow(listed, listed)
    assert (own.age_ms, own.verified_age_ms, own.causes()) == (None, None, {})
    own.restored.add(NOON)
    own.follow(listed, [ONE])
    assert (own.age_ms, own.verified_age_ms) == (HOUR_MS, None)


def test_an_id_of_the_future_is_a_condition_until_the_next_backup():
    clocks, later = Clocks(), NEXT_YEAR[:-1] + "1"
    clocks.own.follow({NEXT_YEAR: b"own"}, [NEXT_YEAR])
    assert is_due(clocks.own.age_ms, 86_400)
    assert NEXT_YEAR in clocks.own.causes()["backup_age_unknown"]
    clocks.own.note_made(later)
    clocks.own.follow({NEXT_YEAR: b"own", later: b"own"}, [NEXT_YEAR, later])
    clocks.monotonic_ms += HOUR_MS
    assert (clocks.own.age_ms, clocks.own.verified_age_ms) == (HOUR_MS, HOUR_MS)
    assert clocks.own.causes() == {}


@pytest.mark.parametrize("jump_ms", [-1000 * HOUR_MS, 1000 * HOUR_MS])
def test_a_jump_of_the_clock_changes_no_age_of_this_run(jump_ms):
    clocks = Clocks()
    clocks.own.note_made(ONE)
    clocks.own.follow({ONE: b"own"}, [])
    clocks.wall_ms += jump_ms
    clocks.monotonic_ms += 1000
    assert [is_due(clocks.own.age_ms, every_s) for every_s in (0, 1, 2)] == [False, True, False]
