"""``kvlane storage``: see, scrub and rebuild the SSD tier of a running agent."""

from __future__ import annotations

import json
from typing import Any

import click

from dpu_agent.base.report.units import bytes_text
from host_driver.admin import SCRUB_BYTES_PER_S, AdminClient
from kvlane.base.text.byte_sizes import format_bytes
from kvlane.control.v1.durability_pb2 import GetStorageResponse
from kvlane_tools.command_line import options, tasks
from kvlane_tools.command_line.access import reaches_agent
from kvlane_tools.command_line.confirmation import confirm, yes_option


@click.group()
def storage() -> None:
    """See, scrub and rebuild the SSD tier of a running agent."""


@storage.command()
@reaches_agent
@options.as_json
def status(target: str, tls_directory: str, as_json: bool) -> None:
    """Show the parity, each directory's state and the running tasks; exit 1 if one is not sound."""
    found = AdminClient(target, tls_directory=tls_directory).storage()
    lost = sum(each.state != "sound" for each in found.directories)
    if as_json:
        facts = {
            name: getattr(found, name) for name in ("parity", "takes_blocks", "repaired_pages")
        }
        for name in ("directories", "tasks"):
            facts[name] = [_fields(each) for each in getattr(found, name)]
        click.echo(json.dumps(facts, indent=2))
    else:
        click.echo(tasks.grid(_rows(found, lost)))
    if lost:
        raise click.exceptions.Exit(1)


def _fields(message: Any) -> dict[str, Any]:
    return {field.name: getattr(message, field.name) for field in message.DESCRIPTOR.fields}


def _rows(found: GetStorageResponse, lost: int) -> list[tuple[str, str]]:
    rows = [("parity", "none") if found.directories else ("files", "none")]
    if found.parity:
        shape = f"{len(found.directories) - found.parity}+{found.parity}"
        rows = [("parity", f"{shape}; {max(found.parity - lost, 0)} more may be lost")]
        rows.append(("repaired", f"{found.repaired_pages:,} pages since the start"))
    if found.directories and not found.takes_blocks:
        rows.append(("refused", "persistent stores, commits and deletions"))
    rows += [(each.state, f"{each.path} {each.cause}".rstrip()) for each in found.directories]
    for each in found.tasks:
        done, total = bytes_text(each.done_bytes), bytes_text(each.total_bytes)
        rows.append(("task", f"{each.task}: {done} of {total}"))
    return rows


@storage.command()
@tasks.rate_option(
    None,
    f"Data to check in a second, by default {format_bytes(SCRUB_BYTES_PER_S)} for each directory; "
    "0 means no limit.",
)
@reaches_agent
@options.as_json
def scrub(target: str, tls_directory: str, **arguments: Any) -> None:
    """Check all data and parity, and repair them; exit 1 if damage stays."""
    client = AdminClient(target, tls_directory=tls_directory)
    tasks.run_task("scrub", client.scrub, **arguments)


@storage.command()
@tasks.rate_option("0", "Bytes of each directory to fill in a second; 0 means no limit.")
@reaches_agent
@options.as_json
@yes_option
def rebuild(target: str, tls_directory: str, yes: bool, **arguments: Any) -> None:
    """Fill the lost directories from the others; mount the new devices first.

    It overwrites the segments in them, and goes on if this command is interrupted.
    """
    client = AdminClient(target, tls_directory=tls_directory)
    found = [] if yes else client.storage().directories
    if lost := [f"{each.path} ({each.state})" for each in found if each.state != "sound"]:
        confirm(
            f"Delete the segments in {len(lost)} of {len(found)} directories, and fill them from "
            f"the others: {', '.join(lost)}?"
        )
    tasks.run_task("rebuild", client.rebuild, **arguments)
