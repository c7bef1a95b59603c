"""The request and the outcome of a task that an agent runs."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from kvlane.control.v1.durability_pb2 import RunTaskRequest, RunTaskResponse, TaskOutcome
from kvlane.errors import AgentUnreachableError, ConfigError

OnProgress = Callable[[int, int], object]
"""Receives the bytes that are done and their total, which may change."""


def request_for(task: str, **fields: Any) -> RunTaskRequest:
    """Return a task's request, or raise ``ConfigError``."""
    try:
        return RunTaskRequest(task=task, **fields)
    except (ValueError, TypeError):
        raise ConfigError("an argument is no valid text or is out of range; check it") from None


def outcome_of(stream: Iterable[RunTaskResponse], on_progress: OnProgress | None) -> TaskOutcome:
    """Follow a task to its end."""
    outcome = None
    for told in stream:
        if on_progress is not None and told.HasField("progress"):
            on_progress(told.progress.done_bytes, told.progress.total_bytes)
        if told.HasField("outcome"):
            outcome = told.outcome
    if outcome is None:
        raise AgentUnreachableError("the agent has stopped during the task; run it again")
    return outcome
