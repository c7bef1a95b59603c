"""The end of a run: what it prints, its summary and its exit code."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TextIO

import click

from emulator.findings.reasons import Reason
from emulator.findings.watch import DeviceWatch
from kvlane.base.text.plain_text import plain_text
from kvlane.errors import ConfigError

SIGNALLED = 128
"""Shells add this to the number of a signal that has ended a program."""
_OPTIONS = (
    click.option(
        "--error-exitcode",
        type=click.IntRange(1, 255),
        help="Exit code for a program that succeeds with findings.",
    ),
    click.option("--quiet", is_flag=True, help="Print no findings, notes or summary."),
    click.option(
        "--summary",
        type=click.File("w", lazy=False),
        help="File for the findings, the counts and the exit code, as JSON.",
    ),
)


def verdict_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options of a ``Verdict`` to a click command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def print_findings(log_level: int) -> None:
    """Have the emulator's log go to standard error, apart from that of the program."""
    handler, log = logging.StreamHandler(), logging.getLogger("emulator")
    handler.setFormatter(logging.Formatter("kvlane: %(message)s"))
    log.addHandler(handler)
    log.setLevel(log_level)
    log.propagate = False


class DeviceUse(NamedTuple):
    """The use of a run's devices: opens, requests, and faults that never happened."""

    opened_devices: int
    requests: int
    never_injected: Sequence[str]
    unopened: Reason | None
    """The finding for a run that has opened no device."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The options that decide how a run ends."""

    error_exitcode: int | None
    quiet: bool
    summary: TextIO | None

    def print_findings(self) -> None:
        """Have the findings printed, unless the run is quiet."""
        print_findings(logging.ERROR if self.quiet else logging.WARNING)

    def exit_code(self, watch: DeviceWatch, use: DeviceUse, status: int) -> int:
        """Print and write the summary of a program's status, which is negative for a signal."""
        if use.unopened is not None and not use.opened_devices:
            watch.findings.add(use.unopened)
        told = watch.findings.as_mapping()
        code = status if status >= 0 else SIGNALLED - status
        if not code and told["findings"]:
            code = self.error_exitcode or 0
        hints = watch.hints() if status else []
        if self.summary is not None:
            told |= {"opened_devices": use.opened_devices, "requests": use.requests}
            told |= {"never_injected": list(use.never_injected), "hints": hints}
            try:
                click.echo(json.dumps(told | {"status": status, "exit_code": code}), self.summary)
            except OSError as error:
                raise ConfigError(
                    f"--summary cannot be written: {error.strerror}; name another file"
                ) from error
        missed = [f"never injected: {plain_text(text)}" for text in use.never_injected]
        for line in () if self.quiet else (*hints, *missed, *watch.findings.summary()):
            click.echo(f"kvlane: {line}", err=True)
        return code
