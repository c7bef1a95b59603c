"""The C library of the benchmark: a NIC that costs nothing, and the meters of serial work."""

from __future__ import annotations

import ctypes
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from ctypes import c_int64
from pathlib import Path

from emulator.ibverbs.cached_folder import cached_folder
from kvlane.errors import ConfigError, TransferError
from kvlane.kernels.jit.origin import digest_of

SOURCES = sorted(Path(__file__).with_name("c").glob("*.c"))
SONAME = "libibverbs.so.1"
_FLAGS = ("-O2", "-std=gnu11", "-D_GNU_SOURCE", "-fPIC", "-shared", "-fno-strict-aliasing")
_REMEDY = "`apt install gcc libibverbs-dev`, or `dnf install gcc rdma-core-devel`"
_ENDLESS = 1 << 62
_STALL_S = 60.0
_PAUSE_NS = 20_000_000


def library_path() -> Path:
    """Return the library, which a process must preload. It is built at first use."""

    def build(folder: Path) -> None:
        folder.mkdir()
        command = ["cc", *_FLAGS, f"-Wl,-soname,{SONAME}", *map(str, SOURCES)]
        try:
            subprocess.run([*command, "-ldl", "-o", folder / SONAME], check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise ConfigError(f"the benchmark's NIC cannot be built; run {_REMEDY}") from error

    digest = digest_of(_FLAGS, [source.read_bytes() for source in SOURCES])
    return cached_folder(f"ceiling-{digest}", build) / SONAME


class _FeedState(ctypes.Structure):
    _fields_ = tuple(
        (name, c_int64)
        for name in (
            "first_key",
            "key_span",
            "depth",
            "most",
            "fed",
            "answered",
            "failed",
            "matches",
            "reread_every",
            "reread_lag",
            "reread_keys",
        )
    )


class Feed:
    """Repeats the host's last command, with numbered keys, as fast as the agent answers."""

    def __init__(self) -> None:
        self._library = ctypes.CDLL(SONAME)
        self.state = _FeedState.in_dll(self._library, "null_feed")

    def begin(
        self, depth: int, first_key: int, key_span: int = _ENDLESS, commands: int = _ENDLESS
    ) -> None:
        """Keep ``depth`` commands in flight. The keys repeat after ``key_span``."""
        state = self.state
        state.fed = state.answered = state.failed = 0
        state.first_key, state.key_span, state.depth = first_key, key_span, depth
        self.extend_to(commands)

    def extend_to(self, commands: int) -> None:
        """Feed until so many commands have been sent since ``begin``."""
        self._library.null_feed_up_to(c_int64(commands))

    def await_answers(self, count: int) -> None:
        """Wait until so many commands are answered; ``TransferError`` if the agent stalls."""
        for pause_ns in self.pauses_ns(count):
            time.sleep(pause_ns / 1e9)

    def pauses_ns(self, count: int) -> Iterator[int]:
        """Yield the pauses of ``await_answers``, at least one, for the caller to spend."""
        yield _PAUSE_NS
        seen, seen_at = -1, time.monotonic()
        while (answered := self.state.answered) < count:
            if answered > seen:
                seen, seen_at = answered, time.monotonic()
            elif time.monotonic() > seen_at + _STALL_S:
                raise TransferError(f"the agent has answered nothing for {_STALL_S:.0f} s")
            yield _PAUSE_NS

    def end(self) -> int:
        """Feed no more, wait for all answers, and return the number of failed commands."""
        self._library.null_feed_up_to(c_int64(0))
        self.await_answers(self.state.fed)
        return int(self.state.failed)


class Meters:
    """Counts the takes of the GIL in this process, and samples ticket locks."""

    def __init__(self) -> None:
        self._library = library = ctypes.CDLL(SONAME)
        learn_drop, learn_take = library.learn_drop, ctypes.PyDLL(SONAME).learn_take
        learn_drop()
        if not learn_take():
            raise ConfigError("this Python shows no takes of a GIL; use a usual build of CPython")
        library.meter_cost_ns.restype = library.sample_locks.restype = c_int64
        self._cost_ns = min(library.meter_cost_ns() for _ in range(5))
        self._gil = (c_int64 * 2).in_dll(library, "gil_meter")

    def gil(self) -> tuple[int, int]:
        """Return the takes so far, and the processor time under the GIL in ns."""
        takes, held_ns = self._gil
        return takes, held_ns - takes * self._cost_ns

    def held_shares(self, gates: Sequence[int], durations_ns: Iterable[int]) -> list[float]:
        """Watch locks for a while, and return the share of the time in which each was held. It is
        never 0, since a lock may be held between two looks."""
        count = len(gates)
        addresses, held = (c_int64 * count)(*gates), (c_int64 * count)()
        looks = sum(
            self._library.sample_locks(addresses, held, c_int64(count), c_int64(each))
            for each in durations_ns
        )
        return [max(each, 1) / looks for each in held]
