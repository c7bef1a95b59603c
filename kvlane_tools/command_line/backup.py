"""``kvlane backup``: make, check and restore the backups in an agent's ``backup.target``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvlane.control.v1.durability_pb2 import ListBackupsRequest, ListedBackup
from kvlane.limits import MAX_BACKUPS
from kvlane_tools.command_line import options, tasks

if TYPE_CHECKING:
    from dpu_agent.features.backup.repository import Repository

_COLUMNS = ("id", "host", "blocks", "conversations", "bytes", "sent_bytes")
_SUMMARY = (*_COLUMNS[1:], "persistent_blocks", "unreadable_blocks")
_rate = tasks.rate_option("0", "Bytes in a second; 0 takes backup.bytes_per_s.")
_which = click.argument("backup", metavar="[ID]", default="")
_without_agent = click.option(
    "--config", "path", type=options.FILE, help="Read the target of this file, without an agent."
)


@click.group()
def backup() -> None:
    """Make, check and restore backups. The agent's backup.target says where they lie."""


def _repository(path: Path) -> Repository:
    from dpu_agent.config import AgentConfig
    from dpu_agent.features.backup.repository import Repository
    from dpu_agent.features.backup.targets import open_target
    from kvlane.settings.config import load_mapping, read_mapping

    config = load_mapping(AgentConfig, read_mapping(path), str(path)).backup
    return Repository(open_target(config.target or config.restore_from, config))


@backup.command()
@_rate
@tasks.agent_options
def create(**arguments: Any) -> None:
    """Send a checkpoint of the running agent; exit 1 if some blocks were unreadable."""
    tasks.run_task(task="create", **arguments)


@backup.command("list")
@_without_agent
@tasks.agent_options
def list_all(target: str, tls_directory: str, as_json: bool, path: Path | None) -> None:
    """List the backups, oldest first. An ID is the time of the checkpoint in UTC."""
    if path is None:
        with tasks.service(target, tls_directory) as stub:
            found = stub.ListBackups(ListBackupsRequest(), timeout=tasks.TIMEOUT_S).backups
    else:
        found = _repository(path).listed()
    facts = list(map(_facts_of, found))
    if as_json:
        click.echo(json.dumps({"backups": facts}, indent=2))
        return
    rows = [[*(name.removesuffix("_bytes") for name in _COLUMNS), "state"]]
    for each in facts:
        state = each["damage"] or ("verified" if each["is_verified"] else "unverified")
        state += ", spared after a loss" * each["is_spared"]
        rows.append([*(tasks.figure_text(name, each[name]) for name in _COLUMNS), state])
    click.echo(tasks.grid(rows) if facts else "no backups")


def _facts_of(each: ListedBackup) -> dict[str, Any]:
    summary = {name: getattr(each.summary, name) for name in _SUMMARY}
    states = {name: getattr(each, name) for name in ("is_verified", "is_spared", "damage")}
    return {"id": each.id, **summary, **states}


@backup.command()
@_which
@click.option("--quick", "is_quick", is_flag=True, help="Check only the manifest and the sizes.")
@_without_agent
@_rate
@tasks.agent_options
def verify(path: Path | None, **arguments: Any) -> None:
    """Read and check every byte of a backup, by default of the newest."""
    if path is None:
        tasks.run_task(task="verify", **arguments)
        return
    from dpu_agent.features.backup import upkeep

    if arguments["bytes_per_s"]:
        raise click.UsageError("--rate needs an agent; leave out --config")
    with tasks.progress_of("verify") as advance:
        asked = arguments["backup"], arguments["is_quick"]
        outcome = upkeep.verify(_repository(path), *asked, advance)
    tasks.show_outcome(outcome, arguments["as_json"])


@backup.command()
@click.option(
    "--keep",
    type=click.IntRange(1, MAX_BACKUPS),
    help="Remove all but so many of the newest.  [default: backup.keep]",
)
@click.option("--remove", "backup", metavar="ID", help="Remove this backup instead.")
@_rate
@tasks.agent_options
def prune(**arguments: Any) -> None:
    """Remove old backups, and the bytes that no other one needs."""
    if arguments["backup"] == "":
        raise click.UsageError("--remove has no ID; see `kvlane backup list`")
    tasks.run_task(task="prune", **arguments)


@backup.command()
@_which
@click.option("--tenant", help="Restore only this tenant.")
@tasks.rate_option("0", "Bytes in a second; 0 means no limit.")
@tasks.agent_options
def restore(**arguments: Any) -> None:
    """Add a backup, by default the newest, to the running agent. This undoes later deletions.

    Blocks and conversations that the agent has stay as they are. It goes on if this command is
    interrupted.
    """
    if arguments["tenant"] == "":
        raise click.UsageError("--tenant is empty; name a tenant")
    tasks.run_task(task="restore", **arguments)
