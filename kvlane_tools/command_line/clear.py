"""``kvlane clear``: evict the cache of a namespace, a tenant or all, on all nodes."""

from __future__ import annotations

import click

from host_driver.nodes import DOUBTFUL_CACHE, DOUBTFUL_PERSISTENT, Nodes
from kvlane.base.text.plain_text import plain_text
from kvlane.errors import ConfigError
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import reaches_agent
from kvlane_tools.command_line.confirmation import confirm, yes_option
from kvlane_tools.command_line.tasks import progress_of, show_outcome


@click.command()
@reaches_agent
@click.option("--tenant", help="Clear only this tenant's or customer's blocks.")
@click.option(
    "--namespace",
    "namespaces",
    multiple=True,
    help="Clear only this namespace, with those of its engine's other ranks; repeatable.",
)
@click.option("--all-nodes", is_flag=True, hidden=True, expose_value=False)
@click.option("--persistent", is_flag=True, help="Delete persistent blocks and NVMe values too.")
@yes_option
@options.as_json
def clear(
    target: str,
    tls_directory: str,
    tenant: str | None,
    *,
    namespaces: tuple[str, ...],
    persistent: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Evict the cached blocks of the agent at TARGET and of its cluster, from memory and SSD.

    Held conversations stay, and without --persistent so do persistent blocks. This erases nothing:
    the bytes may remain on the SSDs and in backups. It needs the permission administer. The exit
    code is 1 if blocks may be left, as on a node that is away.
    """
    if tenant == "":
        raise ConfigError("--tenant is empty; name one, or leave the option out to clear all")
    if namespaces and tenant is not None:
        raise ConfigError("a namespace's name has its tenant; leave --tenant out")
    nodes = Nodes(target, tls_directory, show=progress_of)
    doubts = [DOUBTFUL_CACHE, DOUBTFUL_PERSISTENT] if persistent else [DOUBTFUL_CACHE]
    names = nodes.with_all_ranks(namespaces, doubts)
    meant = [""] if tenant is None else nodes.require_known(tenant, doubts=doubts)
    whose = "all tenants" if tenant is None else f"tenant {tenant!r}"
    whose = ", ".join(f"namespace {name!r}" for name in names) or whose
    if nodes.doubtful_blocks:
        count = f"{'Up to ' * (len(namespaces) > 1)}{nodes.doubtful_blocks:,} blocks"
        cause = f"their files do not tell whether they belong to {whose}"
        click.echo(plain_text(f"{count} will stay, because {cause}."), err=True)
    if not yes:
        action = "Evict the cache"
        stays = "Only persistent blocks and held conversations stay."
        if persistent:
            action = "Delete the persistent blocks, NVMe values and cache"
            stays = "Only held conversations stay."
        question = f"{action} of {whose} on {', '.join(nodes.addresses)}?"
        confirm(f"{question} {stays}")
    task = "clear persistent" if persistent else "clear namespaces" if names else "clear"
    for each in meant:
        nodes.remove(task, each, goes_on=False, namespaces=names)
    show_outcome(nodes.outcome, as_json)
