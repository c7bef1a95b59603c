"""The host's part of a call: it runs the agent's own code on the buffers that are left."""

from __future__ import annotations

import asyncio
import functools
import logging
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

import numpy as np

from host_driver.command_queue.interrupts import deferring, holding, run_handlers
from host_driver.connection.endings import outlast
from host_driver.offload.request import UNSUPPORTED, OffloadRequest
from host_driver.results import bytes_of
from kvlane.capsule import KeyStatus
from kvlane.codecs.run import Bytes, run_steps, warm_up
from kvlane.codecs.steps import ENCRYPT, Step
from kvlane.errors import (
    AuthenticationError,
    CodecError,
    KvlaneError,
    OutputTooSmallError,
    StepError,
)

_THREADS = 2
_encryption = functools.cache(functools.partial(import_module, "kvlane.codecs.encryption"))
"""Its library is imported at the first use."""
_logger = logging.getLogger(__name__)


class HostFallback:
    """Runs steps for one session. Any thread may call."""

    def __init__(self, why_ended: Callable[[], KvlaneError | None]) -> None:
        self._why_ended = why_ended
        self._threads = ThreadPoolExecutor(_THREADS, "kvlane-fallback")
        self._running: set[threading.RLock] = set()
        """A held lock for each running call; that call's signal handler may close the session."""

    def run(self, request: OffloadRequest) -> None:
        """Process the UNSUPPORTED buffers, until the call is cancelled or the session ends."""
        warm_up(request.steps)
        self._write(self._run_buffers, request)

    def encrypt_rows(self, step: Step, sources: Bytes, into: Bytes) -> bool:
        """Encrypt all rows of an array in one go; return False if the session has ended."""
        return self._write(self._encrypt_rows, step, sources, into)

    def _write[T](self, writer: Callable[..., T], *arguments: object) -> T:
        """Call a function for which ``close`` waits. It must first ask if the session has ended."""
        lock = threading.RLock()
        try:
            self._running.add(lock)
            return holding(lock, writer, *arguments)
        finally:
            self._running.discard(lock)

    def _run_buffers(self, request: OffloadRequest) -> None:
        for index in np.flatnonzero(request.statuses == UNSUPPORTED).tolist():
            run_handlers()
            request.error = self._why_ended()
            if request.error is not None or request.is_cancelled:
                return
            request.statuses[index] = _run_buffer(request, index)
            request.on_host[index] = True

    def _encrypt_rows(self, step: Step, sources: Bytes, into: Bytes) -> bool:
        is_open = self._why_ended() is None
        if is_open:
            _encryption().encrypt_rows(step, sources, into)
        return is_open

    def start(self, request: OffloadRequest) -> asyncio.Future[None]:
        """Call ``run`` in a thread, so that the event loop goes on."""
        loop = asyncio.get_running_loop()
        try:
            return loop.run_in_executor(self._threads, self.run, request)
        except RuntimeError:  # the session has closed meanwhile, which ``run`` reports
            return loop.run_in_executor(None, self.run, request)

    def close(self) -> None:
        """Wait for the buffers that are being written; the session has ended before."""
        self._threads.shutdown(wait=False)
        for lock in self._running.copy():
            with lock:
                pass


async def await_writer(start: Callable[[], asyncio.Future[None]], request: OffloadRequest) -> None:
    """Await the host's part. A cancellation stops it, and is raised only after its last write."""
    started: list[asyncio.Future[None]] = []
    try:
        deferring(lambda: started.append(start()))
        await asyncio.shield(started[0])
    except BaseException as error:
        request.is_cancelled = True
        if started:
            await outlast(started[0], error)
        raise


def run_on_host(request: OffloadRequest) -> None:
    """Process all buffers of a call that has no session."""
    warm_up(request.steps)
    for index in range(request.count):
        run_handlers()
        if not request.is_cancelled:
            request.statuses[index], request.on_host[index] = _run_buffer(request, index), True


def _run_buffer(request: OffloadRequest, index: int) -> KeyStatus:
    source, out = bytes_of(request.sources.owners[index]), bytes_of(request.targets.owners[index])
    # GCM checks its tag last, and the caller's buffer must never hold unverified plain text.
    decrypts = any(step.undo and step.kind == ENCRYPT for step in request.steps[-1:])
    written = np.empty_like(out) if decrypts else out
    try:
        request.lengths[index] = nbytes = run_steps(request.steps, source, written, index)
        if decrypts:
            out[:nbytes] = written[:nbytes]
    except AuthenticationError:
        out.fill(0)
        return KeyStatus.BAD_TAG
    except OutputTooSmallError:
        return KeyStatus.BAD_LENGTH
    except CodecError:
        return KeyStatus.BAD_DATA
    except StepError as error:
        _logger.warning("kvlane: %s", error, exc_info=error.__cause__)
        return KeyStatus.STEP_FAILED
    return KeyStatus.OK
