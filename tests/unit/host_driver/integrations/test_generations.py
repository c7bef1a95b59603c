"""An engine judges each session by the agent's times, whatever the two clocks show."""

import math

import pytest

from host_driver.integrations.generations import Generation, Generations, WholeCache
from kvlane.control.v1.control_pb2 import ClearTimes
from kvlane.limits import MAX_DOUBT_S

AGENT_MS = 1_700_000_000_000
"""The agent's time when the engine starts."""


def hear(link, *, start_s, cleared_s=None, heard_s=50, skew_s=0):
    """Open a session at 100 s. The times count from the engine's start."""

    def ms(time_s):
        return AGENT_MS + 1000 * (time_s + skew_s)

    told = 0 if cleared_s is None else ms(cleared_s)
    times = ClearTimes(start_ms=ms(start_s), cleared_ms=told, now_ms=ms(100))
    link.hear(told, times, 100, heard_s)


def served_link():
    link = Generations(0)
    hear(link, start_s=-30, heard_s=None)
    return link


@pytest.mark.parametrize("skew_s", [-86_400, 0, 86_400])
@pytest.mark.parametrize(
    ("start_s", "cleared_s", "may_save", "must_drop"),
    [
        (-20, None, True, False),
        (-20, -10, True, False),
        (40, None, True, False),
        (60, None, False, False),
        (-20, 10, False, True),
        (60, 70, False, True),
    ],
)
def test_only_a_clear_since_the_start_costs_blocks(start_s, cleared_s, may_save, must_drop, skew_s):
    link = served_link()
    hear(link, start_s=start_s, cleared_s=cleared_s, skew_s=skew_s)
    assert (link.admits(0), bool(link.present.cleared)) == (may_save, must_drop)
    present = link.present
    hear(link, start_s=start_s, cleared_s=cleared_s, skew_s=skew_s)
    assert link.present == present
    assert link.admits(present.number)


def test_a_known_record_tells_of_a_clear_whatever_its_time():
    link = Generations(0)
    hear(link, start_s=-20, heard_s=None)
    hear(link, start_s=-20, cleared_s=-10)
    assert link.present.cleared


def test_the_first_session_of_a_starting_engine_changes_nothing():
    link = Generations(0)
    hear(link, start_s=60, cleared_s=70, heard_s=None)
    assert (link.present, link.was_cleared) == (Generation(), True)


def test_a_whole_cache_is_dropped_in_doubt_only_after_it_has_cost_saves():
    link, now_s = served_link(), [0.0]
    cache = WholeCache([link], lambda: now_s[0])
    hear(link, start_s=60)
    for _ in range(2):
        now_s[0] += MAX_DOUBT_S
        assert cache.generation() == 0
    assert not link.admits(cache.generation())
    assert cache.generation() == 0
    now_s[0] += MAX_DOUBT_S
    assert link.admits(cache.generation())


@pytest.mark.parametrize("cleared_s", [None, 70])
def test_a_late_first_agent_costs_a_whole_cache_only_after_a_clear(cleared_s):
    link = Generations(0)
    cache = WholeCache([link])
    hear(link, start_s=60, cleared_s=cleared_s, heard_s=math.inf)
    assert link.admits(0) == (cache.generation() == 0) == (cleared_s is None)
