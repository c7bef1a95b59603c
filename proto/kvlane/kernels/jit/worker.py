"""A process that compiles entries for its parent: ``python -m kvlane.kernels.jit.worker PID``.

It reads one order a line, to find or to compile a row's entry, and answers each with a line.
"""

from __future__ import annotations

import gc
import json
import os
import sys
import threading
import time
from typing import Any

from kvlane.kernels.jit import catalogue, folder
from kvlane.kernels.jit.memoization import memoize_numba

_LOOK_FOR_PARENT_S = 0.2
_COLLECT_EVERY_OBJECTS = 1_000_000
"""The compiler keeps most objects that it makes, so frequent collections find little."""


def main(parent_pid: int) -> None:
    """Compile until standard input or the parent ends."""
    threading.Thread(target=_end_with, args=(parent_pid,), daemon=True).start()
    gc.set_threshold(_COLLECT_EVERY_OBJECTS, 100, 100)
    memoize_numba()
    for line in sys.stdin:
        news = {"failure": _failure_of(**json.loads(line)), "refusal": folder.refusal()}
        sys.stdout.write(f"\n{json.dumps(news)}\n")  # an import may have left a line open
        sys.stdout.flush()


def _failure_of(task: str, row: list[Any], tuples: dict[str, Any]) -> str:
    """Carry out an order, and return the reason why its entry has no code, or an empty text."""
    try:
        entry = catalogue.entry_of(row, tuples)
        code = entry.stored_code() if task == "find" else entry.machine_code()
    except Exception as error:  # the kernel's first call will raise it where it matters
        return f"{row[0]}: {type(error).__name__}: {str(error)[:200]}"
    return "" if code else "missing"


def _end_with(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(_LOOK_FOR_PARENT_S)
    os._exit(1)


if __name__ == "__main__":
    main(int(sys.argv[1]))
