"""``kvlane keys``: manage the keys that encrypt stored blocks."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import wraps
from pathlib import Path
from typing import Any

import click

from dpu_agent.base.tenant_names import names_of
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.key_directory import KeyDirectory, TenantKeys
from dpu_agent.offload.needed_keys import NeededKeys
from host_driver.nodes import Nodes
from kvlane.base.settings.config import parse_endpoint
from kvlane.base.text.plain_text import plain_text
from kvlane.control.conversations import require_name
from kvlane.customers import without_salt
from kvlane.errors import ConfigError, KvlaneError
from kvlane.namespace import Namespace
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import NamedAgent
from kvlane_tools.command_line.agent_file import AgentFile
from kvlane_tools.command_line.confirmation import confirm, yes_option
from kvlane_tools.command_line.tasks import progress_of, show_outcome

_MOST_NAMED = 20


def _with_directory(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that locate the keys, and pass the command a ``KeyDirectory``.

    The context's object is the agent's settings.
    """

    @options.config
    @click.option("--key-directory", metavar="DIR", help="Overrides offload.key_directory.")
    @click.option("--master-key-file", metavar="FILE", help="Overrides offload.master_key_file.")
    @wraps(command)
    def located(
        path: Path | None, key_directory: str | None, master_key_file: str | None, **rest: Any
    ) -> None:
        settings = AgentFile.of(path).load()
        saved, click.get_current_context().obj = settings.offload, settings
        config = OffloadConfig(
            key_directory=key_directory or saved.key_directory,
            master_key_file=master_key_file or saved.master_key_file,
            key_service="" if master_key_file else saved.key_service,
        )
        if not (config.key_directory and (config.master_key_file or config.key_service)):
            raise ConfigError(
                "the place of the keys is unknown; pass --key-directory and --master-key-file, or "
                "a --config that sets them"
            )
        command(KeyDirectory(config), **rest)

    return located


@click.group()
def keys() -> None:
    """Manage the keys that encrypt stored blocks.

    A TENANT covers the namespace of that name, and all that begin with TENANT/.
    It may also be a customer; see `kvlane customer`.
    The commands change files. A running agent notices a change at its next block, and passes it on
    to the other nodes of its cluster.
    """


@keys.command()
@_with_directory
def init(directory: KeyDirectory) -> None:
    """Create the master key and the key directory.

    Keys that exist are checked and kept.
    """
    directory.prepare(may_create_master=True)
    click.echo("the master key and the key directory are ready")


@keys.command("list")
@_with_directory
@options.as_json
def list_keys(directory: KeyDirectory, as_json: bool) -> None:
    """Show each namespace's epoch and number of keys."""
    titles = ("epoch", "keys", "destroyed", "tenant")
    rows = [(k.epoch, len(k.wrapped), len(k.destroyed), k.tenant) for k in directory.tenants()]
    if as_json:
        click.echo(json.dumps([dict(zip(titles, row, strict=True)) for row in rows], indent=2))
        return
    for row in (titles, *rows):
        click.echo(plain_text("{:>5}  {:>4}  {:>9}  {}".format(*row)))


@keys.command()
@_with_directory
@click.argument("tenants", nargs=-1)
@click.option("--all", "everyone", is_flag=True, help="Rotate for every tenant that has a key.")
@click.option("--new", is_flag=True, help="Give a namespace without keys its first one.")
def rotate(directory: KeyDirectory, tenants: tuple[str, ...], everyone: bool, new: bool) -> None:
    """Give TENANTS a new data key.

    New blocks use the new key, and old blocks stay readable.
    """
    if everyone == bool(tenants):
        raise click.UsageError("name either tenants or --all")
    named: list[str] = []
    for tenant in tenants:
        name, covered = Namespace(name=tenant).name, directory.covered_by(tenant)
        if not (covered or new):
            raise _unknown(directory, name)
        named += [each.tenant for each in covered] or [name]
    for tenant in dict.fromkeys(named) or [
        each.tenant for each in directory.tenants() if each.wrapped
    ]:
        epoch = directory.add_key(tenant)
        click.echo(f"{'new ' * (epoch == 1)}tenant {tenant!r} is at epoch {epoch}")


@keys.command()
@_with_directory
@click.argument("saved")
@click.option("--saved-master-key-file", metavar="FILE", help="The copy's, if it has another.")
def merge(directory: KeyDirectory, saved: str, saved_master_key_file: str | None) -> None:
    """Add the data keys of SAVED, a copy of the key directory.

    The present keys stay, while copying files over them would lose those that SAVED lacks.
    """
    config = replace(directory.config, key_directory=saved)
    if saved_master_key_file:
        config = OffloadConfig(key_directory=saved, master_key_file=saved_master_key_file)
    copy = KeyDirectory(config)
    click.echo(f"added data keys: {directory.merge(copy)}")
    destroyed = copy.destroyed_ids()
    for each in directory.tenants():
        if destroyed & each.wrapped.keys():
            click.echo(
                f"{each.tenant!r} keeps keys that the copy has destroyed; see `keys destroy`"
            )


@keys.command("rotate-master")
@_with_directory
@click.option("--keep-old", is_flag=True, help="Let the old master keys open the data keys too.")
@click.option("--finish", is_flag=True, help="Add no master key; use the file's newest.")
def rotate_master(directory: KeyDirectory, keep_old: bool, finish: bool) -> None:
    """Wrap all data keys with a new master key.

    No block is rewritten. With a key service, first rotate the master key there.

    In a cluster, run this with --keep-old, copy the master key file to every node, and run this
    with --finish on every node.
    """
    directory.rotate_master(keep_old=keep_old, add=not finish)
    click.echo("all data keys are wrapped with the newest master key")
    if keep_old:
        click.echo("the old ones work too; once every agent has the new file, pass --finish")


@keys.command()
@_with_directory
@click.argument("tenant")
@click.option("--target", metavar="TARGET", help="The agent.  [default: that of --config]")
@options.tls_directory
@yes_option
def destroy(
    directory: KeyDirectory, tenant: str, target: str | None, tls_directory: str, yes: bool
) -> None:
    """Make all data of TENANT unreadable for good.

    This destroys its keys. The agent and the other nodes of its cluster then delete its blocks,
    conversations and NVMe values, also the persistent and the plain ones, and check their backups.
    That needs the permission administer. The exit code is 1 if readable data may be left; the
    command says where, and can be repeated.

    With --config this includes the agent's keys that are lost, so that it starts again.
    """
    context = click.get_current_context()
    needed = NeededKeys(context.obj.nvme.directories).ids
    nodes = _reach(NamedAgent(target, context.params["path"], tls_directory))
    if not (covered := directory.covered_by(tenant, needed)):
        _require_data(nodes, _unknown(directory, tenant), tenant)
    if not yes:
        names = ", ".join(repr(each.tenant) for each in covered) or repr(tenant)
        where = f" on {', '.join(nodes.addresses)}" if isinstance(nodes, Nodes) else ""
        confirm(f"Destroy all data of {names}{where} for good?")
    count = directory.destroy(tenant, needed) if covered else 0
    click.echo(f"destroyed keys of tenant {tenant!r}: {count}")
    if isinstance(nodes, Nodes):
        for each in _meant_by(nodes, tenant, covered):
            _erase(nodes, directory, each)
        show_outcome(nodes.outcome, as_json=False)
        return
    left = f"All that {tenant!r} has stored without encryption is left, also in backups"
    click.echo(plain_text(f"{left}: {str(nodes).rstrip('.')}. Then run this again."))
    context.exit(1)


def _reach(agent: NamedAgent) -> Nodes | KvlaneError:
    """Return the agent's nodes, or why they are out of reach. The keys can go without them."""
    if agent.target is None and not agent.file.is_named:
        return ConfigError("no agent is named; pass --config or --target")
    if agent.target is not None:
        parse_endpoint(agent.target)
    try:
        return Nodes(*agent.access(), show=progress_of)
    except KvlaneError as error:
        return error


def _require_data(nodes: Nodes | KvlaneError, unknown: ConfigError, tenant: str) -> None:
    """A tenant without keys may still have data from before encryption."""
    require_name(tenant, "the tenant")
    if not isinstance(nodes, Nodes):
        cause = f"{unknown.cause}, and its plain data is out of reach ({nodes.cause})"
        raise ConfigError.because(cause, remedy="check the name and the agent")
    nodes.require_known(
        tenant,
        "check the name; if only bytes of its deleted blocks are left, first name it with "
        "`kvlane keys rotate --new`",
    )


def _meant_by(nodes: Nodes, name: str, covered: list[TenantKeys]) -> list[str]:
    """Return the tenant and the customer that a name means. A node's failure shows later."""
    with suppress(KvlaneError):
        return nodes.require_known(name)
    if covered and not any(name in names_of(each.tenant) for each in covered):
        return [without_salt(name)]
    return [name]


def _erase(nodes: Nodes, directory: KeyDirectory, tenant: str) -> None:
    destroyed = sum(len(each.destroyed) for each in directory.covered_by(tenant))
    for address, outcome in nodes.remove("erase", tenant, goes_on=True).items():
        # Only a node of release 0.4.0 has this figure. Later ones destroy their keys themselves.
        if outcome.figures.get("destroyed_keys", destroyed) < destroyed:
            nodes.note_flaw(
                address,
                f"Its key directory lacks the destruction; upgrade it or copy {directory.path} "
                f"there, and run this again.",
            )
        nodes.check_backups(address, tenant)
    nodes.outcome.figures.pop("destroyed_keys", None)


def _unknown(directory: KeyDirectory, tenant: str) -> ConfigError:
    known = sorted({names_of(each.tenant)[-1] for each in directory.tenants()})
    shown = ", ".join(map(repr, known[:_MOST_NAMED])) + ", ..." * (len(known) > _MOST_NAMED)
    return ConfigError.because(
        f"tenant {tenant!r} has no keys (the directory knows {shown or 'none'})",
        remedy="check the name, or pass --new to create its first key",
    )
