"""Steps within one period of a tenant's ``max_age_s``, whose clock the data path reads itself."""

from contextlib import contextmanager, suppress

from dpu_agent.base.environment import THIS_MACHINE
from tests.support.waiting import wait_until


def period_now(max_age_s):
    return THIS_MACHINE.wall_ms() // 1000 // max_age_s


def await_next_period(max_age_s):
    period = period_now(max_age_s)
    wait_until(lambda: period_now(max_age_s) > period)


class _PeriodEndedError(Exception):
    """The machine was too slow for this length of a period."""


@contextmanager
def one_period(max_age_s):
    """Run steps from the start of a period, and wait for its end. Void them if that came early."""
    await_next_period(max_age_s)
    period = period_now(max_age_s)
    try:
        yield
    finally:
        if period_now(max_age_s) != period:
            raise _PeriodEndedError
    await_next_period(max_age_s)


def with_enough_time(story):
    """Call ``story(max_age_s)`` with ever longer periods, until its ``one_period`` fits."""
    for max_age_s in 2, 6:
        with suppress(_PeriodEndedError):
            return story(max_age_s)
    return story(20)
