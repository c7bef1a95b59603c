"""Records how a report was made, so that the run can be identified and repeated."""

from __future__ import annotations

import shlex
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from typing import Any

import click

from kvlane.base.system.release import installed_release

_KEY = "kvlane.run"


@dataclass(frozen=True, slots=True)
class Run:
    """The description of a run; unknown fields are empty."""

    trace: str = ""
    target: str = ""
    policy: str = ""
    version: str = ""
    """The release of kvlane."""
    date: str = ""
    command: str = ""

    def rows(self) -> list[tuple[str, str]]:
        """Names and values, as a report shows them."""
        known = [(name, value) for name, value in asdict(self).items() if value]
        return [("kvlane" if name == "version" else name, value) for name, value in known]


class RunCommand(click.Command):
    """A command whose reports say how and when it was called."""

    def make_context(
        self,
        info_name: str | None,
        args: list[str],
        parent: click.Context | None = None,
        **extra: Any,
    ) -> click.Context:
        """Parse the arguments, and keep them as they were typed."""
        names = [parent.command_path if parent else "", info_name or ""]
        command = " ".join([*filter(None, names), shlex.join(args)])
        context = super().make_context(info_name, args, parent, **extra)
        date = f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC"
        run = Run(command=command, date=date, version=installed_release())
        # When one command invokes another, keep the command that the user typed.
        context.meta.setdefault(_KEY, run)
        return context


def run_of(context: click.Context, *, trace: str, target: str = "", policy: str = "") -> Run:
    """Return the run of a ``RunCommand``, completed with trace, target and policy."""
    called: Run = context.meta[_KEY]
    return replace(called, trace=trace, target=target, policy=policy)
