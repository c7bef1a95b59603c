"""Compile sets of entries before they are called, in one process for each processor."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import selectors
import subprocess
import sys
import threading
from collections.abc import Iterable, Sequence

from kvlane.jit import JIT_ENABLED, catalogue, folder, shipped
from kvlane.jit.origin import digest_of
from kvlane.jit.progress import Patience, Progress, Say, to_stderr
from kvlane.system.interpreter import module_arguments
from kvlane.system.processors import usable_processors

WORKER = module_arguments("kvlane.jit.worker")
STALL_NS = 300_000_000_000
_MOST_WORKERS = 4
"""Each takes up to 1 GB, and the slowest set decides the time anyway."""
_SHOW_EVERY_S = 0.5
_log = logging.getLogger(__name__)
_gates: dict[int, threading.Lock] = {}
"""A lock for each process id, because a forked child must not wait for its parent's thread."""


def compile_sets(
    names: Iterable[str], say: Say = to_stderr, import_path: Iterable[str] | None = None
) -> bool:
    """Compile the sets that are neither shipped nor cached; False when some entry is left.

    An entry that is left is compiled at its first call. A name without a set needs no kernels.
    """
    with _gates.setdefault(os.getpid(), threading.Lock()):  # one thread starts the workers
        pending = _missing(set(names))
        return not pending or _compile(pending, say, import_path or sys.path)


def is_compiled(name: str) -> bool:
    """Return whether a set is shipped or cached, so that its entries load at once."""
    return not _missing({name})


def _compile(pending: list[str], say: Say, import_path: Iterable[str]) -> bool:
    total = sum(len(catalogue.sets()[name]) for name in pending)
    why = f" ({reason})" if (reason := shipped.misfit()) else ""
    kept = "" if folder.refusal() else f", once, into {folder.CACHE_DIR}"
    say(f"compiling {total} kernels{kept}{why}")
    progress = Progress(total, say)
    try:
        failures = _run_workers(pending, progress, import_path)
    except OSError as error:
        failures = [str(error)]
    finally:
        progress.erase()
    for failure in failures:
        _log.warning("compiling ahead failed (%s); kernels compile at their first call", failure)
    return not failures


def _missing(names: set[str]) -> list[str]:
    if not JIT_ENABLED or shipped.folder() is not None:
        return []
    return [name for name in catalogue.sets() if name in names and not folder.has(_mark_of(name))]


def _mark_of(name: str) -> str:
    """The name of the empty file that says that a set is compiled."""
    return f"{name}-{digest_of(catalogue.sets()[name])}.set"


class _Worker:
    """One compiling process, and the set that it works on."""

    def __init__(self, import_path: Sequence[str]) -> None:
        search = {"PYTHONPATH": os.pathsep.join(import_path)}
        self._process = subprocess.Popen(
            [sys.executable, *WORKER, str(os.getpid())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            env=folder.child_environment(will_compile=True) | search,
            start_new_session=True,
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._orders, self.news = self._process.stdin, self._process.stdout
        self._name = ""
        self.entries_left = 0
        self.failures: list[str] = []

    def begin(self, name: str) -> None:
        """Hand over a set."""
        self._name, self.entries_left = name, len(catalogue.sets()[name])
        self._orders.write(f"{name}\n".encode())

    def take_news(self, progress: Progress) -> None:
        """Read one line; ``ChildProcessError`` when the process has ended."""
        line = self.news.readline()
        if not line:
            raise ChildProcessError(f"a compiler process ended with {self._process.wait()}")
        if not line.startswith(b'{"failure"'):
            return  # an imported module has printed something
        news = json.loads(line)
        progress.done += 1
        self.entries_left -= 1
        if news["failure"]:
            self.failures.append(news["failure"])
        if news["refusal"]:
            progress.erase()
            folder.note_refusal(news["refusal"])
        if not self.entries_left and not self.failures:
            folder.save(_mark_of(self._name), b"")

    def close(self) -> None:
        """End the process; every entry that it has reported is in its file."""
        self._process.kill()
        self._process.wait()
        self._orders.close()
        self.news.close()


def _run_workers(pending: list[str], progress: Progress, import_path: Iterable[str]) -> list[str]:
    """Give each idle worker the next set, and return the failures.

    A set stays with one worker, because its entries share most of their callees.
    """
    path = [os.path.abspath(entry) for entry in import_path]
    count = min(usable_processors(), len(pending), _MOST_WORKERS)
    with contextlib.ExitStack() as undo:
        workers = [undo.enter_context(contextlib.closing(_Worker(path))) for _ in range(count)]
        selector = undo.enter_context(selectors.DefaultSelector())
        for worker in workers:
            selector.register(worker.news, selectors.EVENT_READ, worker)
        patience = Patience(STALL_NS)
        while pending or any(worker.entries_left for worker in workers):
            for worker in workers:
                if pending and not worker.entries_left:
                    worker.begin(pending.pop(0))
            for ready, _ in selector.select(_SHOW_EVERY_S):
                ready.data.take_news(progress)
            progress.show()
            if patience.is_over():
                raise TimeoutError(f"no kernel was compiled for {STALL_NS // 10**9} s")
        return [failure for worker in workers for failure in worker.failures]
