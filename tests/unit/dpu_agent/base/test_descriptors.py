"""An agent that runs out of file descriptors says so, to its log and to hosts."""

from __future__ import annotations

import asyncio
import os
import resource
from collections.abc import Iterator

import pytest

from dpu_agent.base import descriptors
from kvlane.errors import CapacityError


@pytest.fixture
def limits() -> Iterator[tuple[int, int]]:
    """The limits of this process, restored afterwards."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield before
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def leave(count: int, hard: int) -> None:
    """Have so many descriptors left."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 1 << 16), hard))
    free = [os.open(os.devnull, os.O_RDONLY) for _ in range(count + 1)]
    for each in free:
        os.close(each)
    resource.setrlimit(resource.RLIMIT_NOFILE, (free[-1], hard))
    assert descriptors.left() == count


def test_the_limit_becomes_what_the_system_allows(limits: tuple[int, int]) -> None:
    leave(20, limits[1])
    descriptors.raise_limit()
    assert descriptors.left() > 20
    raised = resource.getrlimit(resource.RLIMIT_NOFILE)
    descriptors.raise_limit()
    assert resource.getrlimit(resource.RLIMIT_NOFILE) == raised


def test_a_session_is_refused_with_the_cause_while_some_are_left(limits: tuple[int, int]) -> None:
    leave(descriptors.KEPT, limits[1])
    descriptors.require_for_session()
    leave(descriptors.KEPT - 1, limits[1])
    with pytest.raises(CapacityError, match=r"no file descriptors left.*LimitNOFILE="):
        descriptors.require_for_session()


def test_a_start_with_too_few_is_refused(limits: tuple[int, int]) -> None:
    leave(22, limits[1])
    with pytest.raises(CapacityError, match="to start with"):
        descriptors.require_for_start()
    leave(23, limits[1])
    descriptors.require_for_start()


def test_too_few_for_all_sessions_are_said_at_the_start(
    limits: tuple[int, int], caplog: pytest.LogCaptureFixture
) -> None:
    leave(descriptors.KEPT + 10 * descriptors.PER_HOST, limits[1])
    descriptors.warn_of_few(10)
    assert caplog.text == ""
    descriptors.warn_of_few(11)
    assert "10 hosts at most" in caplog.text


async def test_each_time_that_they_run_out_is_logged_once(
    limits: tuple[int, int], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level("INFO")
    left = iter([9, 0, 0, 9, 0])
    monkeypatch.setattr(descriptors, "left", lambda _: next(left))
    monkeypatch.setattr(descriptors, "_LOOK_EVERY_S", 0)
    with pytest.raises(RuntimeError, match="StopIteration"):
        await asyncio.create_task(descriptors.watch())
    assert [each.levelname for each in caplog.records] == ["ERROR", "INFO", "ERROR"]


def test_a_refusal_is_logged(limits: tuple[int, int], caplog: pytest.LogCaptureFixture) -> None:
    leave(descriptors.KEPT - 1, limits[1])
    with pytest.raises(CapacityError):
        descriptors.require_for_session()
    assert "a host is refused for lack of file descriptors" in caplog.text
