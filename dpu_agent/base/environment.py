"""The clocks, the randomness, the threads and the names that features get from outside."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from random import Random, SystemRandom

from kvlane.base.system.machine import linux_boot_id


class Environment:
    """Those of this machine. A simulation gives a subclass, and a loop in virtual time."""

    random: Random = SystemRandom()

    def now_ns(self) -> int:
        """Return the monotonic time, on which the data path's deadlines lie too."""
        return time.monotonic_ns()

    def now_s(self) -> float:
        """Return the same in seconds."""
        return self.now_ns() / 1e9

    def wall_ms(self) -> int:
        """Return the time since 1970, which lasts over restarts, and may jump."""
        return time.time_ns() // 1_000_000

    def thread_s(self) -> float:
        """Return the processor time of the calling thread."""
        return time.thread_time()

    def threads(self, count: int, name: str, prepare: Callable[[], None] | None = None) -> Executor:
        """Return a pool of threads, each of which first calls ``prepare``."""
        return ThreadPoolExecutor(count, name, prepare)

    def host_name(self) -> str:
        """Return the machine's name."""
        return socket.gethostname()

    def machine_name(self) -> str:
        """Return a name that all containers of the machine share until it reboots, or none."""
        return (boot := linux_boot_id()) and f"boot-{boot[:8]}"


THIS_MACHINE = Environment()
