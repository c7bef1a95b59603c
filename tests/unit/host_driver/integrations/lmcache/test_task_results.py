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
