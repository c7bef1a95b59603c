"""A pytest plugin that runs the hard cases first, and then others for as long as time allows.

The commit decides the order of the others, so successive commits run different cases.
"""

from __future__ import annotations

import hashlib
import subprocess
import time
from typing import Any

import pytest

OUT_OF_TIME = "out of time"
MAX_ROTATION_S = 86_400


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rotate-for-s",
        type=int,
        metavar="N",
        help="run the hard cases first, and start no other case once the run has taken N seconds",
    )
    parser.addoption(
        "--rotate-commit",
        default="HEAD",
        metavar="REVISION",
        help="the commit whose order of cases --rotate-for-s uses (default: HEAD)",
    )


@pytest.hookimpl(tryfirst=True)  # before the workers start
def pytest_sessionstart(session: pytest.Session) -> None:
    """The first process fixes commit and deadline, also for a worker that replaces a dead one."""
    config = session.config
    duration_s = config.option.rotate_for_s
    if duration_s is None:
        return
    if not 0 <= duration_s <= MAX_ROTATION_S:
        raise pytest.UsageError(f"--rotate-for-s is {duration_s}; give 0 to {MAX_ROTATION_S}")
    if hasattr(config, "workerinput"):
        rotation = Rotation(*config.workerinput["rotation"])
    else:
        rotation = Rotation(_commit(config), time.monotonic() + duration_s)
    config.pluginmanager.register(rotation)
    # The file changes with nearly every case, and each change would print a line.
    config.pluginmanager.get_plugin("terminalreporter").showfspath = False
    if config.getoption("dist", "no") != "no":
        # Workers take cases one by one. In blocks, the first worker would get all hard cases.
        config.option.dist = "load"
        config.option.maxschedchunk = 1


def _commit(config: pytest.Config) -> str:
    revision = config.option.rotate_commit
    command = ["git", "-c", f"safe.directory={config.rootpath}", "rev-parse", "--verify"]
    command.append(f"{revision}^{{commit}}")
    done = subprocess.run(command, cwd=config.rootpath, capture_output=True, text=True, check=False)
    if done.returncode:
        raise pytest.UsageError(
            f"{config.rootpath} has no commit {revision}; name one with --rotate-commit"
        )
    return done.stdout.strip()


def _is_hard(item: pytest.Item) -> bool:
    return item.get_closest_marker("hard") is not None


def _group(item: pytest.Function) -> str:
    """Cases with a fixture of their module stay together, so that a worker sets it up once."""
    scopes = {fixtures[-1].scope for fixtures in item._fixtureinfo.name2fixturedefs.values()}
    return item.nodeid.partition("::")[0] if scopes & {"module", "class"} else item.nodeid


class Rotation:
    """The hooks of a run with ``--rotate-for-s``."""

    def __init__(self, commit: str, deadline_s: float) -> None:
        self._commit = commit
        self._deadline_s = deadline_s

    def _digest(self, item: pytest.Function) -> str:
        return hashlib.sha256(f"{self._commit} {_group(item)}".encode()).hexdigest()

    def pytest_report_header(self) -> str:
        return f"rotation: --rotate-commit={self._commit} repeats this order"

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput["rotation"] = (self._commit, self._deadline_s)

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        if _is_hard(item) and item.get_closest_marker("long"):
            raise pytest.UsageError(f"{item.nodeid} is hard, but CI omits long cases; mark it slow")

    @pytest.hookimpl(trylast=True)  # after pytest has ordered the cases by their fixtures
    def pytest_collection_modifyitems(self, items: list[pytest.Function]) -> None:
        items.sort(key=lambda item: (not _is_hard(item), self._digest(item)))

    @pytest.hookimpl(tryfirst=True)  # before any fixture
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if not _is_hard(item) and time.monotonic() >= self._deadline_s:
            pytest.skip(OUT_OF_TIME)

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str] | None:
        """Count the cases that are out of time apart from skipped ones, and print no letter."""
        if isinstance(report.longrepr, tuple) and report.longrepr[2] == f"Skipped: {OUT_OF_TIME}":
            return OUT_OF_TIME, "", ""
        return None
