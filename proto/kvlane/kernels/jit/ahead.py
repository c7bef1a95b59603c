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
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from kvlane.base.system.processors import usable_processors
from kvlane.kernels.jit import JIT_ENABLED, catalogue, folder, shipped
from kvlane.kernels.jit.origin import digest_of, origin
from kvlane.kernels.jit.progress import Patience, Progress, Say, to_stderr
from kvlane.kernels.jit.target import TARGET

WORKER = ("-P", "-m", "kvlane.kernels.jit.worker")
STALL_NS = 300_000_000_000
_MOST_WORKERS = 4
"""Each takes up to 1 GB, and the slowest entry decides the time anyway."""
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
        rows = [row for name in pending for row in catalogue.sets()[name]]
        if rows and not compile_rows(rows, catalogue.tuples(), say, import_path):
            return False
        mark_compiled(pending)
        return True


def is_compiled(name: str) -> bool:
    """Return whether a set is shipped or cached, so that its entries load at once."""
    return not _missing({name})


def mark_compiled(names: Iterable[str]) -> None:
    """Note that the cache has these sets, so that later starts need no worker to find that out."""
    for name in names:
        folder.save(_mark_of(name), b"")


def compile_rows(
    rows: Iterable[list[Any]],
    tuples: dict[str, Any],
    say: Say = to_stderr,
    import_path: Iterable[str] | None = None,
) -> bool:
    """Compile the rows whose entries are neither shipped nor cached; False when one is left."""
    path = [os.path.abspath(entry) for entry in import_path or sys.path]
    listed = set(map(json.dumps, rows))
    count = min(usable_processors(), len(listed), _MOST_WORKERS)
    try:
        with contextlib.ExitStack() as undo:
            workers = [
                undo.enter_context(contextlib.closing(_Worker(path, tuples))) for _ in range(count)
            ]
            missing = [row for row, failure in _deal("find", listed, workers) if failure]
            failures = _compile(missing, workers, say) if missing else []
    except OSError as error:
        failures = [str(error)]
    for failure in failures:
        _log.warning("compiling ahead failed (%s); kernels compile at their first call", failure)
    return not failures


def _compile(rows: list[str], workers: list[_Worker], say: Say) -> list[str]:
    why = f" ({reason})" if (reason := shipped.misfit()) else ""
    kept = "" if folder.refusal() else f", once, into {folder.CACHE_DIR}"
    say(f"compiling {len(rows)} kernels{kept}{why}")
    folder.remove_unused_files()
    progress = Progress(len(rows), say)
    try:
        return [failure for _, failure in _deal("compile", rows, workers, progress) if failure]
    finally:
        progress.erase()
        for worker in workers:
            if worker.refusal:
                folder.note_refusal(worker.refusal)


def _missing(names: set[str]) -> list[str]:
    wanted = names.difference(shipped.sets()) if JIT_ENABLED else set()
    return [name for name in catalogue.sets() if name in wanted and not folder.has(_mark_of(name))]


def _mark_of(name: str) -> str:
    """The name of the empty file that says that a set is compiled from today's sources."""
    facts = (catalogue.sets()[name], origin()["sources"], TARGET.name, shipped.sets())
    return f"{name}-{digest_of(*facts)}{folder.SET_SUFFIX}"


class _Worker:
    """One compiling process, and the rows that it works on, as JSON."""

    def __init__(self, import_path: Sequence[str], tuples: dict[str, Any]) -> None:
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
        self._orders = self._process.stdin
        self._tuples = tuples
        self.news = self._process.stdout
        self.row = ""
        self.queue: list[str] = []
        self.refusal = ""

    def begin(self, task: str) -> None:
        """Hand over the first row of the queue."""
        self.row = self.queue.pop(0)
        order = {"task": task, "row": json.loads(self.row), "tuples": self._tuples}
        self._orders.write(f"{json.dumps(order)}\n".encode())

    def take_half(self, other: _Worker) -> None:
        """Take over the second half of another worker's queue."""
        middle = len(other.queue) // 2
        self.queue = other.queue[middle:]
        del other.queue[middle:]

    def take_news(self) -> tuple[str, str] | None:
        """Read one line: a row and its failure. ``ChildProcessError`` if the process has ended."""
        line = self.news.readline()
        if not line:
            raise ChildProcessError(f"a compiler process ended with {self._process.wait()}")
        if not line.startswith(b'{"failure"'):
            return None  # an imported module has printed something
        news = json.loads(line)
        self.refusal = news["refusal"]
        outcome = (self.row, news["failure"])
        self.row = ""
        return outcome

    def close(self) -> None:
        """End the process; every entry that it has reported is in its file."""
        self._process.kill()
        self._process.wait()
        self._orders.close()
        self.news.close()


def _deal(
    task: str, rows: Iterable[str], workers: list[_Worker], progress: Progress | None = None
) -> Iterator[tuple[str, str]]:
    """Have the workers do a task for each row, and yield the rows with their failures.

    A worker takes a run of the sorted rows, because neighbours share most of their callees.
    """
    # Backwards within each package: the serving loop takes longest, and so comes before the cache.
    rows = sorted(rows, reverse=True)
    rows.sort(key=lambda row: row.partition(".")[0])
    for number, worker in enumerate(workers):
        start = len(rows) * number // len(workers)
        worker.queue = rows[start : len(rows) * (number + 1) // len(workers)]
    patience = Patience(STALL_NS)
    with selectors.DefaultSelector() as selector:
        for worker in workers:
            selector.register(worker.news, selectors.EVENT_READ, worker)
        while _keep_busy(task, workers):
            for ready, _ in selector.select(_SHOW_EVERY_S):
                if outcome := ready.data.take_news():
                    yield outcome
            if progress:
                progress.done = len(rows) - sum(len(w.queue) + bool(w.row) for w in workers)
                progress.show()
            if patience.is_over():
                raise TimeoutError(f"no kernel was compiled for {STALL_NS // 10**9} s")


def _keep_busy(task: str, workers: list[_Worker]) -> bool:
    """Give each idle worker a row; False when all rows are done."""
    for worker in workers:
        if not worker.row and not worker.queue:
            worker.take_half(max(workers, key=lambda each: len(each.queue)))
        if not worker.row and worker.queue:
            worker.begin(task)
    return any(worker.row for worker in workers)
