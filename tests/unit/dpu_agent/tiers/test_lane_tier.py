"""Resuming a command on its lane after the tier thread has finished."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, cast

import pytest

from dpu_agent.data.server import CapsuleServer
from dpu_agent.data.state import Notices
from dpu_agent.data.tiering.awaited import AwaitedBlocks
from dpu_agent.data.worker import DataWorker
from dpu_agent.tiers.lane_tier import LaneTier
from dpu_agent.tiers.thread import TierThread
from kvlane.capsule import Opcode
from kvlane.errors import VerbsError
from tests.support.agent.capsule_host import key_array


class EagerThread:
    """Has what is wanted at once."""

    def __init__(self) -> None:
        self.ended = 0

    def submit(self, request, answer) -> None:
        answer((), self._end)

    def _end(self) -> None:
        self.ended += 1


class EagerWorker:
    """Runs calls as they come."""

    def call(self, function: Callable[[], Any]) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(function())
        except VerbsError as error:
            future.set_exception(error)
        return future


class FailingServer:
    """Cannot go on with anything."""

    def resume(self, awaited: AwaitedBlocks, now: int, **_: Any) -> None:
        raise VerbsError("the device failed")


def test_a_command_that_cannot_go_on_is_said(caplog: pytest.LogCaptureFixture) -> None:
    thread = EagerThread()
    lane = LaneTier(cast(TierThread, thread), None, 16, Notices.NONE, lambda: 0)
    lane.attach(cast(CapsuleServer, FailingServer()), cast(DataWorker, EagerWorker()))
    with caplog.at_level(logging.ERROR):
        lane.take(AwaitedBlocks(Opcode.RETRIEVE, key_array(1), 0, 0, 0, 0))
    assert "the device failed" in caplog.text
    assert thread.ended == 1
