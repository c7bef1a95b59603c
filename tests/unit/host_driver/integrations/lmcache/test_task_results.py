"""The descriptor of results."""

from __future__ import annotations

import os

from host_driver.integrations.lmcache.results import Results


def test_results_close_their_descriptor_once() -> None:
    results: Results[int] = Results()
    number = results.event_fd
    with open(os.devnull) as other:
        results.close()
        os.dup2(other.fileno(), number)  # as the system does with the next file
        results.close()
        os.close(number)  # fails if it is closed already


def test_a_task_that_ends_after_the_close_still_has_its_one_result() -> None:
    results: Results[int] = Results()
    results.close()
    results.add({1: 10})
    assert (results.fetch(1), results.fetch(1)) == (10, None)
