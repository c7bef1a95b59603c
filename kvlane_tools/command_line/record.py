"""``kvlane record``: write a running agent's lookups as a trace."""

from __future__ import annotations

import math
import os
import shlex
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

import click

from dpu_agent.base.report.units import bytes_text
from host_driver.control import ControlClient
from kvlane.base.text.byte_sizes import parse_bytes
from kvlane.base.text.plain_text import plain_text
from kvlane.base.text.saved_files import create_file
from kvlane.control.v1.traffic_pb2 import RecordRequest, RecordResponse
from kvlane.errors import ConfigError
from kvlane.limits import MAX_RECORDING_S
from kvlane_tools.command_line.access import reaches_agent
from kvlane_tools.replay.recorded import RecordedRequests

_STANDARD_OUTPUT = Path("-")


@dataclass
class _Trace:
    """A trace that is being written."""

    file: IO[bytes]
    most_bytes: int
    pending: RecordedRequests = field(default_factory=RecordedRequests)
    requests: int = 0
    blocks: int = 0
    written_bytes: int = 0
    block_bytes: int = 0
    is_full: bool = False
    block_tokens: set[int] = field(default_factory=set)
    progress: RecordResponse = field(default_factory=RecordResponse)

    def add(self, response: RecordResponse) -> None:
        if not response.key_counts:
            self.progress = response
            self.block_bytes = response.block_bytes or self.block_bytes
        self.pending.add(response)
        self.write()

    def write(self, *, is_last: bool = False) -> None:
        for request in self.pending.take(is_last=is_last):
            line = request.line(self.block_bytes)
            self.is_full |= self.written_bytes + len(line) > self.most_bytes
            if self.is_full:
                return
            self.file.write(line)
            self.written_bytes += len(line)
            self.requests += 1
            self.blocks += len(request.ids)
            self.block_tokens.add(request.block_tokens)

    def summary(self, path: Path) -> Iterator[str]:
        yield (
            f"Recorded {self.requests:,} requests with {self.blocks:,} blocks in "
            f"{bytes_text(self.written_bytes)}."
        )
        if self.is_full:
            yield "The recording has ended at --max-bytes."
        if self.progress.lost_lookups:
            yield (
                f"{self.progress.lost_lookups:,} lookups came too fast and are missing, so the "
                f"trace has too few hits; record on a faster machine or network."
            )
        if len(self.block_tokens) > 1:
            yield "The namespaces differ in their tokens per block; record one with --tenant."
        if self.requests and path != _STANDARD_OUTPUT:
            capacities = ",".join(str(max(self.blocks // part, 1)) for part in (64, 16, 4))
            yield f"Next: kvlane plan {shlex.quote(str(path))} --capacities {capacities}"


@click.command()
@reaches_agent
@click.argument("trace", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path))
@click.option(
    "--duration-s",
    default=600.0,
    type=click.FloatRange(0.001, MAX_RECORDING_S),
    help="End after so many seconds.",
)
@click.option(
    "--max-bytes",
    default="1GiB",
    metavar="BYTES",
    callback=lambda _ctx, _option, size: parse_bytes(size),
    help="End before the trace exceeds this size, uncompressed.",
)
@click.option("--tenant", help="Record only this tenant or namespace.")
def record(
    target: str,
    tls_directory: str,
    trace: Path,
    duration_s: float,
    max_bytes: int,
    tenant: str | None,
) -> None:
    """Write the lookups of the agent at TARGET into TRACE, for `kvlane plan` and `kvlane replay`.

    TRACE is a new file, compressed if its name ends in .gz, .zst, .xz or .bz2, or - for standard
    output. It has times, random ids and the size of a block, and no tokens, keys or names. Ctrl-C
    or a closed terminal ends the recording early and keeps the trace. This needs the permission
    administer. The exit code is 1 if no lookup came.
    """
    if tenant == "" or not duration_s > 0:
        raise click.UsageError("--tenant is empty, or --duration-s is no number; correct it")
    if trace != _STANDARD_OUTPUT and os.path.lexists(trace):
        raise ConfigError(f"{trace} exists already; name a new file")
    request = RecordRequest(duration_ms=round(1000 * duration_s), tenant=tenant)
    with closing(ControlClient(target, tls_directory=tls_directory)) as client:
        start_s = time.monotonic()  # before the agent's start, so that Ctrl-C cuts nothing off
        responses = client.record(request)
        next(responses)  # a refusal must leave no file
        with _noting_interrupts() as interrupted_s, _created(trace) as file:
            _tell(f"Recording for {duration_s:,g} s; Ctrl-C ends it earlier.")
            written = _Trace(file, max_bytes)
            try:
                for response in responses:
                    written.add(response)
                    if written.is_full or start_s + response.complete_us / 1e6 > interrupted_s():
                        break
            finally:
                written.write(is_last=True)
                for line in written.summary(trace):
                    _tell(line)
    if not written.requests:
        if trace != _STANDARD_OUTPUT:
            trace.unlink()
        raise click.exceptions.Exit(1)


@contextmanager
def _created(path: Path) -> Iterator[IO[bytes]]:
    """Open the trace. A failure to create or write it raises ``ConfigError``."""
    try:
        if path == _STANDARD_OUTPUT:
            yield sys.stdout.buffer
            return
        with create_file(path) as file:
            yield file
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be written ({error.strerror}); name a file in a writable folder "
            f"with room"
        ) from error


@contextmanager
def _noting_interrupts() -> Iterator[Callable[[], float]]:
    """Catch SIGINT, SIGTERM and SIGHUP. The function gives the first one's time, or infinity.

    A second SIGINT or SIGTERM raises ``KeyboardInterrupt``. A closing terminal may send several
    SIGHUP, and under ``nohup`` they stay ignored.
    """
    times_s: dict[int, float] = {}

    def note(number: int, _frame: object) -> None:
        if number in times_s and number != signal.SIGHUP:
            raise KeyboardInterrupt
        times_s.setdefault(number, time.monotonic())

    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    is_main = threading.current_thread() is threading.main_thread()
    former = {number: signal.signal(number, note) for number in numbers if is_main}
    try:
        yield lambda: min(times_s.values(), default=math.inf)
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)


def _tell(line: str) -> None:
    """Print on standard error, unless its terminal or pipe is closed."""
    try:
        click.echo(plain_text(line), err=True)
    except OSError:
        with Path(os.devnull).open("wb") as nowhere:  # else Python fails to flush it at its exit
            os.dup2(nowhere.fileno(), sys.stderr.fileno())
