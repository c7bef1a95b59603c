"""``kvlane clear``: evict the cache of a namespace, a tenant or all, on one node or on all."""

from __future__ import annotations

import click

from host_driver.nodes import Nodes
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
@click.option("--all-nodes", is_flag=True, help="Clear all nodes of TARGET's cluster.")
@click.option("--persistent", is_flag=True, help="Delete persistent blocks and NVMe values too.")
@yes_option
@options.as_json
def clear(
    target: str,
    tls_directory: str,
    tenant: str | None,
    *,
    namespaces: tuple[str, ...],
    all_nodes: bool,
    persistent: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Evict the cached blocks of the agent at TARGET, from memory and SSD.

    Held conversations stay, and without --persistent so do persistent blocks. This erases nothing:
    the bytes may remain on the SSDs and in backups. It needs the permission administer. The exit
    code is 1 if a node was not cleared.
    """
    if tenant == "":
        raise ConfigError("--tenant is empty; name one, or leave the option out to clear all")
    if namespaces and tenant is not None:
        raise ConfigError("a namespace's name has its tenant; leave --tenant out")
    if namespaces and persistent:
        raise ConfigError("persistent blocks name only their tenant; pass --tenant instead")
    nodes = Nodes(target, tls_directory, all_nodes=all_nodes, show=progress_of)
    names = nodes.with_all_ranks(namespaces)
    meant = [""] if tenant is None else nodes.require_known(tenant)
    if not yes:
        whose = "all tenants" if tenant is None else f"tenant {tenant!r}"
        whose = ", ".join(f"namespace {name!r}" for name in names) or whose
        action = "Evict the cache"
        stays = "Only persistent blocks and held conversations stay."
        if persistent:
            action = "Delete the persistent blocks, NVMe values and cache"
            stays = "Only held conversations stay."
        question = f"{action} of {whose} on {', '.join(nodes.addresses)}?"
        confirm(f"{question} {stays}")
    task = "clear namespaces" if names else "clear persistent" if persistent else "clear"
    for each in meant:
        nodes.remove(task, each, goes_on=False, namespaces=names)
    if nodes.is_member and not all_nodes:
        nodes.outcome.notes.append("The other nodes still serve their blocks; see --all-nodes.")
    show_outcome(nodes.outcome, as_json)
