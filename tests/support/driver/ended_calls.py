"""Each call of the driver with buffers that can be watched, and the moments that end it."""

from __future__ import annotations

import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

import host_driver
import kvlane
from host_driver import Step, SyncDpu
from kvlane.errors import TransferError

STAGING_BYTES = 256 << 10
ARENA_BYTES = 4 << 20
LATER = 0xEE
"""The byte with which the caller overwrites its buffers."""
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1)
_SHAPES = ((1, 4096), (8, 4096), (96, 16384), (1500, 64), (3, STAGING_BYTES + 4096))
"""Direct calls, more than the staging, more than one capsule, and oversized blocks."""
_SOURCES = tuple(str(Path(package.__file__).parent) for package in (host_driver, kvlane))


class Stop(BaseException):
    """Like the ``SystemExit`` of a handler."""


@dataclass
class Trial:
    """One call. ``memory`` has its buffers, and ``witness`` is a connection that nothing ends."""

    rng: np.random.Generator
    memory: np.ndarray
    witness: SyncDpu
    takes_oversized: bool = True

    def __post_init__(self) -> None:
        shapes = _SHAPES if self.takes_oversized else _SHAPES[:-1]
        count, nbytes = shapes[self.rng.integers(len(shapes))]
        self.name = self.rng.bytes(8).hex()
        self.true_keys = self.rng.integers(256, size=(count, 32), dtype=np.uint8)
        self.blocks = self.rng.integers(LATER, size=(count, nbytes), dtype=np.uint8)
        self.tokens = self.rng.integers(1 << 30, size=count)
        self.keys = self.true_keys.copy()
        self.memory = self.memory[: 2 * count * nbytes]
        self.rows, self.outputs = self.memory.reshape(2, count, nbytes)
        self.rows[:] = self.blocks

    def overwrite(self) -> None:
        """Reuse all buffers, from the end, which a transfer reaches last."""
        self.keys[::-1] = self.memory[::-4096] = LATER
        self.memory[:] = LATER

    def check(self) -> None:
        """Nothing has written to the buffers, and the agent has none of the later bytes."""
        assert (self.memory == LATER).all()
        assert not self.witness.exist(self.keys[:1]).any()
        found = np.zeros_like(self.blocks)
        came = self.witness.retrieve(self.true_keys, found).ok
        assert (found[came] == self.blocks[came]).all()
        tokens, rows = (chat := self.witness.conversation(self.name)).read()
        assert (rows.reshape(-1) == self.blocks[: len(tokens), : rows.shape[1]].reshape(-1)).all()
        chat.drop()
        self.witness.delete(self.true_keys)

    def stored(self) -> np.ndarray:
        """Store the blocks, and return the caller's keys."""
        assert self.witness.store(self.true_keys, self.blocks).ok.all()
        return self.keys

    def committed(self) -> str:
        """Commit the blocks as rows, and return the conversation's name."""
        chat = self.witness.conversation(self.name)
        chat.append(self.tokens, self.blocks)
        chat.commit()
        return self.name


def _with(method: str, *arguments: Any, **options: Any) -> Callable[[Any], Any]:
    return lambda target: getattr(target, method)(*arguments, **options)


def _begun(method: str, *arguments: Any) -> Callable[[Any], Any]:
    def call(dpu: SyncDpu) -> Any:
        begun = getattr(dpu, method)(*arguments)
        try:
            return begun.result()
        except (Stop, KeyboardInterrupt) as error:
            if "_finish" not in [each.name for each in traceback.extract_tb(error.__traceback__)]:
                with suppress(TransferError):  # the handler may have raised before ``result`` began
                    begun.result()
            raise

    return call


CALLS: dict[str, Callable[[Trial], Callable[[Any], Any]]] = {
    "store": lambda t: _with("store", t.keys, t.rows),
    "store_listed": lambda t: _with("store", t.keys, list(t.rows), persistent=True),
    "retrieve": lambda t: _with("retrieve", t.stored(), t.outputs),
    "retrieve_parts": lambda t: _with("retrieve", t.stored(), list(t.outputs), offset=0),
    "get": lambda t: _with("get", t.stored()[0].tobytes()),
    "match": lambda t: _with("match", t.stored()),
    "match_each": lambda t: _with("match_each", [t.stored(), t.keys[:1]]),
    "exist": lambda t: _with("exist", t.stored()),
    "delete": lambda t: _with("delete", t.stored()),
    "checksum": lambda t: _with("checksum", t.rows, t.outputs),
    "offload": lambda t: _with(
        "offload", Step("sha256", digest_only=True), [*t.rows], [*t.outputs]
    ),
}
"""Each prepares a trial, and returns the call on a blocking or an awaited connection."""
BEGUN_CALLS: dict[str, Callable[[Trial], Callable[[Any], Any]]] = {
    "begin_store": lambda t: _begun("begin_store", t.keys, t.rows),
    "begin_retrieve": lambda t: _begun("begin_retrieve", t.stored(), t.outputs),
    "begin_exist": lambda t: _begun("begin_exist", t.stored()),
}
CHAT_CALLS: dict[str, Callable[[Trial], Callable[[Any], Any]]] = {
    "append": lambda t: _with("append", t.tokens, t.rows),
    "read": lambda t: t.committed() and _with("read", into=t.outputs),
}
"""The same on the conversation ``Trial.name``."""


@contextmanager
def raising_handlers() -> Iterator[list[int]]:
    """Have each of ``SIGNALS`` raise; yield the list of those that were handled."""
    handled: list[int] = []

    def handle(number: int, _frame: object) -> None:
        handled.append(number)
        raise KeyboardInterrupt if number == signal.SIGINT else Stop

    former = [signal.signal(number, handle) for number in SIGNALS]
    try:
        yield handled
    finally:
        found = [signal.signal(*each) for each in zip(SIGNALS, former, strict=True)]
    assert found == [handle] * len(SIGNALS)


class AtStep:
    """Sends a signal at one of the driver's steps at which Python runs handlers: the start of a
    function, or the return of a builtin."""

    def __init__(self, step: int, number: int) -> None:
        self.steps_left, self._number = step, number

    def during(self, call: Callable[[], Any]) -> Any:
        """Make a call; ``steps_left`` is negative afterwards if the signal was sent."""
        sys.setprofile(self._count)
        try:
            return call()
        finally:
            sys.setprofile(None)

    def _count(self, frame: Any, event: str, _argument: object) -> None:
        if event in ("call", "c_return") and frame.f_code.co_filename.startswith(_SOURCES):
            self.steps_left -= 1
            if self.steps_left == -1:
                signal.raise_signal(self._number)


@contextmanager
def signalled(pid: int, number: int, delay_s: float) -> Iterator[None]:
    """Send a process a signal after a delay, and at the latest at the end of the context."""
    is_over = threading.Event()

    def send() -> None:
        is_over.wait(delay_s)
        os.kill(pid, number)

    sender = threading.Thread(target=send)
    sender.start()
    try:
        yield
    finally:
        is_over.set()
        sender.join()
