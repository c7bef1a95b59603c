"""Options that several subcommands share."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any

import click

from kvlane.limits import DEFAULT_CONTROL_PORT
from kvlane.settings.tier_sizes import HOTTER_POLICY

FILE = click.Path(dir_okay=False, path_type=Path)
COUNT = click.IntRange(min=1)

as_json = click.option("--json", "as_json", is_flag=True, help="Print JSON instead of tables.")
config = click.option("--config", "path", type=FILE, help="The agent's YAML configuration file.")
tls_directory = click.option(
    "--tls-directory",
    default="",
    metavar="DIRECTORY",
    show_default=False,
    help="Use mutual TLS with the ca.pem, cert.pem and key.pem in this directory.",
)
report = click.option("--report", type=FILE, help="Write an HTML report to this file.")
requests = click.option("--requests", "limit", type=COUNT, help="Stop after this many requests.")
policy = click.option(
    "--policy",
    "policies",
    multiple=True,
    metavar="[TIER=]NAME",
    help=f"Eviction policy of TIER, or of the lowest tier.  [default: {HOTTER_POLICY}]",
)
compared = click.option(
    "--policies",
    "compared",
    default="all",
    help="Policies to compare in the lowest tier, separated by commas; all includes Belady's "
    "optimum and the unbounded cache.",
)


def target(
    default: str | None = None, *, has_argument: bool = True
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Pass ``target``, which a user writes as the last argument or as ``--target``."""

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        @wraps(function)
        def command(option: str | None, target: str | None = None, **others: Any) -> None:
            if None not in (option, target) and option != target:
                raise click.UsageError("TARGET and --target name two agents; give one of them")
            function(target=next((t for t in (target, option) if t is not None), default), **others)

        if has_argument:  # click lists parameters in the opposite order
            last = click.Argument(["target"], required=False)
            vars(command).setdefault("__click_params__", []).insert(0, last)
        told = f"An agent's control plane.  [default: 127.0.0.1:{DEFAULT_CONTROL_PORT}]"
        return click.option("--target", "option", metavar="TARGET", help=told)(command)

    return decorate
