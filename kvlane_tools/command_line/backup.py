"""``kvlane backup``: make, check and restore the backups in an agent's ``backup.target``."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dpu_agent.backup.empty_target import none_in
from host_driver.admin import AdminClient
from host_driver.control import ControlClient
from kvlane.base.text.plain_text import plain_text
from kvlane.control.v1.durability_pb2 import ListBackupsRequest, ListedBackup
from kvlane.errors import ConfigError
from kvlane.limits import MAX_BACKUPS
from kvlane_tools.command_line import options, tasks
from kvlane_tools.command_line.access import NamedAgent, names_agent, reaches_agent
from kvlane_tools.command_line.agent_file import AgentFile
from kvlane_tools.command_line.confirmation import confirm, yes_option
from kvlane_tools.report.words import counted

if TYPE_CHECKING:
    from dpu_agent.backup.repository import Repository

_COLUMNS = ("id", "host", "blocks", "conversations", "bytes", "sent_bytes")
_SUMMARY = (*_COLUMNS[1:], "persistent_blocks", "unreadable_blocks")
_LIST_TIMEOUT_MS = 300_000
_rate = tasks.rate_option("0", "Bytes in a second; 0 takes backup.bytes_per_s.")
_which = click.argument("backup", metavar="[ID]", default="")


@click.group()
def backup() -> None:
    """Make, check and restore backups. The agent's backup.target says where they lie."""


def _client_of(agent: NamedAgent) -> AdminClient:
    target, tls_directory = agent.access()
    return AdminClient(target, tls_directory=tls_directory)


def _repository(path: Path) -> Repository:
    from dpu_agent.backup.repository import Repository
    from dpu_agent.backup.targets import open_target

    config = AgentFile(path).load().backup
    return Repository(open_target(config.target or config.restore_from, config))


@backup.command()
@click.argument("url", metavar="[FOLDER]", default="")
@options.config
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="NAME",
    help="The machine for {host} in the target; repeat it for several.  [default: this one]",
)
def init(url: str, path: Path | None, hosts: Sequence[str]) -> None:
    """Mark a target as new, so that an agent with backup.restore_from starts without a backup.

    The target is FOLDER, or else backup.restore_from of --config. Mount it first.
    """
    from dpu_agent.backup.repository import Repository
    from dpu_agent.backup.targets import HOST, open_target

    config = AgentFile.of(path).load().backup
    if not (url := url or config.restore_from or config.target):
        raise ConfigError(
            "no target is named; give a folder, or a --config with backup.restore_from"
        )
    if hosts and (HOST not in url or not all(hosts)):
        raise ConfigError(f"--host needs a name, and {HOST} in the target; else leave it out")
    for each in [url.replace(HOST, name) for name in hosts] or [url]:
        repository = Repository(open_target(each, config))
        if ids := repository.ids():
            told = f"has {counted(len(ids), 'backup')}, and needs no mark"
        else:
            repository.mark_as_new()
            told = "is marked as new"
        click.echo(plain_text(f"{repository.target.url} {told}"))


@backup.command()
@_rate
@reaches_agent
@options.as_json
def create(target: str, tls_directory: str, **arguments: Any) -> None:
    """Send a checkpoint of the running agent; exit 1 if some blocks were unreadable."""
    client = AdminClient(target, tls_directory=tls_directory)
    tasks.run_task("create", client.create_backup, **arguments)


@backup.command("list")
@names_agent
@options.as_json
def list_all(agent: NamedAgent, as_json: bool) -> None:
    """List the backups, oldest first. An ID is the time of the checkpoint in UTC.

    With --config and no TARGET it reads backup.target itself, so the agent need not run.
    """
    if agent.path is None or agent.target is not None:
        found = _client_of(agent).list_backups()
    else:
        found = _repository(agent.path).listed()
    facts = list(map(_facts_of, found))
    if as_json:
        click.echo(json.dumps({"backups": facts}, indent=2))
        return
    rows = [[*(name.removesuffix("_bytes") for name in _COLUMNS), "state"]]
    for each in facts:
        state = each["damage"] or ("verified" if each["is_verified"] else "unverified")
        state += ", spared after a loss" * each["is_spared"]
        rows.append([*(tasks.figure_text(name, each[name]) for name in _COLUMNS), state])
    click.echo(tasks.grid(rows) if facts else none_in())


def _facts_of(each: ListedBackup) -> dict[str, Any]:
    summary = {name: getattr(each.summary, name) for name in _SUMMARY}
    states = {name: getattr(each, name) for name in ("is_verified", "is_spared", "damage")}
    return {"id": each.id, **summary, **states}


@backup.command()
@_which
@click.option("--quick", "is_quick", is_flag=True, help="Check only the manifest and the sizes.")
@_rate
@names_agent
@options.as_json
def verify(agent: NamedAgent, **arguments: Any) -> None:
    """Read and check every byte of a backup, by default of the newest.

    With --config and no TARGET it reads backup.target itself, so the agent need not run.
    """
    if agent.path is None or agent.target is not None:
        tasks.run_task("verify", _client_of(agent).verify_backup, **arguments)
        return
    from dpu_agent.backup import upkeep

    if arguments["bytes_per_s"]:
        raise click.UsageError("--rate needs an agent; leave out --config")
    with tasks.progress_of("verify") as advance:
        asked = arguments["backup"], arguments["is_quick"]
        outcome = upkeep.verify(_repository(agent.path), *asked, advance)
    tasks.show_outcome(outcome, arguments["as_json"])


@backup.command()
@click.option(
    "--keep",
    type=click.IntRange(1, MAX_BACKUPS),
    help="Remove all but so many of the newest.  [default: backup.keep]",
)
@click.option("--remove", metavar="ID", help="Remove this backup instead.")
@_rate
@reaches_agent
@options.as_json
@yes_option
def prune(target: str, tls_directory: str, yes: bool, **arguments: Any) -> None:
    """Remove old backups, and the bytes that no other one needs."""
    if arguments["remove"] == "":
        raise click.UsageError("--remove has no ID; see `kvlane backup list`")
    if arguments["remove"] and arguments["keep"]:
        raise click.UsageError("a prune either keeps the newest backups or removes one; give one")
    if not yes:
        _confirm_prune(target, tls_directory, arguments["keep"], arguments["remove"])
    client = AdminClient(target, tls_directory=tls_directory)
    tasks.run_task("prune", client.prune_backups, **arguments)


def _confirm_prune(target: str, tls_directory: str, keep: int | None, remove: str | None) -> None:
    with closing(ControlClient(target, _LIST_TIMEOUT_MS, tls_directory)) as control:
        listed = control.durability("ListBackups", ListBackupsRequest())
    backups = listed.backups
    if remove:
        named = _described(_chosen(backups, remove))
        confirm(f"Remove {named}, and keep {counted(len(backups) - 1, 'backup')}?")
    elif old := backups[: -(keep or listed.keep or 1)]:
        ids = " to ".join(dict.fromkeys([old[0].id, old[-1].id]))
        confirm(
            f"Remove up to {len(old):,} of {len(backups):,} backups ({ids})? Spared backups and "
            f"each agent's last whole one stay."
        )


def _chosen(backups: Sequence[ListedBackup], asked: str) -> ListedBackup:
    """Return the backup with an ID; the empty one stands for the newest."""
    if not (found := [each for each in backups if asked in ("", each.id)]):
        unknown = f"there is no backup {asked[:64]!r}; see `kvlane backup list`"
        raise ConfigError(unknown if backups else none_in())
    return found[-1]


def _described(backup: ListedBackup) -> str:
    if not backup.HasField("summary"):
        return f"backup {backup.id}, whose manifest is unusable"
    blocks, conversations = backup.summary.blocks, backup.summary.conversations
    return (
        f"backup {backup.id} with {counted(blocks, 'block')} and "
        f"{counted(conversations, 'conversation')}"
    )


@backup.command()
@_which
@click.option("--tenant", help="Restore only this tenant.")
@click.option(
    "--overwritten-values",
    is_flag=True,
    help="In a cluster, replace lost NVMe values by the backup's older ones. All nodes "
    "must answer or be forgotten. It can also turn back the values of former namespaces, so add "
    "those to nvmeof.namespaces first.",
)
@tasks.rate_option("0", "Bytes in a second; 0 means no limit.")
@reaches_agent
@options.as_json
@yes_option
def restore(target: str, tls_directory: str, yes: bool, **arguments: Any) -> None:
    """Add a backup, by default the newest, to the running agent. This undoes later deletions.

    Blocks and conversations that the agent has stay as they are. It goes on if this command is
    interrupted. It exits with 1 if conversations or NVMe values are left out. It asks for
    confirmation only with --overwritten-values.
    """
    if arguments["tenant"] == "":
        raise click.UsageError("--tenant is empty; name a tenant")
    client = AdminClient(target, tls_directory=tls_directory)
    if arguments["overwritten_values"] and not yes:
        chosen = _chosen(client.list_backups(), arguments["backup"])
        confirm(f"Replace NVMe values by the older ones of {_described(chosen)}?")
        arguments["backup"] = chosen.id
    tasks.run_task("restore", client.restore_backup, **arguments)
