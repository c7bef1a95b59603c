"""A pytest plugin that keeps the time limit for the teardown of a test that has failed.

pytest lifts ``faulthandler_timeout`` at a failure, for the sake of a debugger. But a failed test is
the one that leaves threads and tasks running, and its teardown would wait for them for ever.
"""

from __future__ import annotations

import faulthandler
import os

import pytest

_STDERR_FD = pytest.StashKey[int]()


def pytest_configure(config: pytest.Config) -> None:
    """Keep a standard error stream that is not captured."""
    config.stash[_STDERR_FD] = os.dup(2)
    config.add_cleanup(lambda: os.close(config.stash[_STDERR_FD]))


@pytest.hookimpl(trylast=True)  # after a debugger has ended
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Start the time limit again; pytest ends it after the teardown."""
    limit_s = float(node.config.getini("faulthandler_timeout"))
    if limit_s > 0 and isinstance(node, pytest.Item):
        faulthandler.dump_traceback_later(limit_s, file=node.config.stash[_STDERR_FD], exit=True)
