"""The options by which a program that starts an agent learns its addresses, and ends it."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from kvlane_tools.owner import end_with

if TYPE_CHECKING:
    from dpu_agent.runtime.process import Ready


class Launch(NamedTuple):
    """How an agent says that it serves, and whether it stops when standard input is closed."""

    announce: Callable[[Ready], None]
    ends_with_stdin: bool


def launch_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options, and pass them as ``launch``."""

    @click.option("--ready-json", is_flag=True, help="Print one JSON line when ready to serve.")
    @click.option("--exit-on-stdin-eof", is_flag=True, help="Exit when standard input is closed.")
    @click.option("--owner-fd", type=int, hidden=True, help="Exit with the process of this pidfd.")
    @wraps(function)
    def command(
        ready_json: bool, exit_on_stdin_eof: bool, owner_fd: int | None, **others: Any
    ) -> None:
        if owner_fd is not None:
            end_with(owner_fd)
        announce = _print_json if ready_json else _log_ready
        function(launch=Launch(announce, exit_on_stdin_eof), **others)

    return command


def _log_ready(ready: Ready) -> None:
    """Log the addresses at which an agent has begun to serve."""
    log = logging.getLogger("kvlane_tools.command_line.agent")  # filters of logs know this name
    log.info("serving at %s on %s, boot id %s", ready.control, ready.device, ready.boot_id.hex())
    if ready.nvmeof:
        log.info("NVMe over Fabrics at %s", ", ".join(ready.nvmeof))
    if ready.metrics:
        log.info("metrics at http://%s/metrics", ready.metrics)
        log.info("dashboard at http://%s/", ready.metrics)


def _print_json(ready: Ready) -> None:
    line = {"control": ready.control, "boot_id": ready.boot_id.hex(), "device": ready.device}
    optional = {"metrics": ready.metrics, "cluster": ready.cluster}
    optional["nvmeof"] = ",".join(ready.nvmeof)
    click.echo(json.dumps(line | {name: address for name, address in optional.items() if address}))
