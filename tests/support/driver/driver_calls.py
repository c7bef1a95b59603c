"""Helpers for tests of the driver's API against a real agent."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

import host_driver
from host_driver import Dpu, SyncDpu
from host_driver.emulated import EmulatedAgent, EmulatedOptions
from tests.support.forks import QuickAgent
from tests.support.waiting import wait_until

START_TIMEOUT_MS = 300_000
BLOCK = 4096


def start_agent(options: EmulatedOptions | None = None) -> EmulatedAgent:
    """An agent of its own; the test closes it."""
    return QuickAgent(options or EmulatedOptions(capacity=16 << 20), START_TIMEOUT_MS)


def chain(dpu: Dpu | SyncDpu, count: int, first_token: int = 0) -> list[bytes]:
    """Keys of ``count`` blocks."""
    tokens = list(range(first_token, first_token + 4 * count))
    return host_driver.block_chain(dpu.root_key, tokens, 4)


def payload(count: int, nbytes: int = BLOCK, seed: int = 1) -> np.ndarray:
    """Blocks that all differ."""
    return np.random.default_rng(seed).integers(0, 256, (count, nbytes), np.uint8)


def freeze(pid: int) -> None:
    """Stop a process, and return when it has stopped: a signal alone takes its time."""
    os.kill(pid, signal.SIGSTOP)

    def state_of(thread: Path) -> str:
        with suppress(FileNotFoundError, ProcessLookupError):
            return (thread / "stat").read_text().rpartition(") ")[2][0]
        return "T"

    wait_until(lambda: set(map(state_of, Path(f"/proc/{pid}/task").iterdir())) <= set("TtZ"))


def shorten_operations(dpu: Dpu | SyncDpu, timeout_ms: int) -> None:
    """Set the deadline of later operations, so that the earlier ones need not meet it."""
    session = dpu._switch.session
    session._config = replace(session._config, operation_timeout_ms=timeout_ms)
    session.short_path._timeout_ns = timeout_ms * 1_000_000


def shorten_control_calls(dpu: Dpu, timeout_ms: int) -> None:
    """After connecting, which a busy machine would not manage in that time."""
    dpu._switch.session._control.timeout_ms = timeout_ms


@contextmanager
def frozen(pid: int) -> Iterator[None]:
    """A process that is there and does nothing, for as long as the context."""
    freeze(pid)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):  # the test may have killed it
            os.kill(pid, signal.SIGCONT)
