"""Failed attempts become rare, and one that works ends that."""

from host_driver.connection.backoff import MOST_SKIPS, Backoff


def test_skips_double_up_to_their_limit_and_end_with_a_success():
    backoff, skips = Backoff(), []
    for has_worked in [False] * 10 + [True, False, False]:
        backoff.note(has_worked=has_worked)
        skips.append(len([*iter(backoff.is_due, True)]))
    assert skips == [0, 1, 3, 7, 15, 31, 63, 127, MOST_SKIPS, MOST_SKIPS, 0, 0, 1]
