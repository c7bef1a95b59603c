"""``kvlane clear``: evict the cache of a tenant or of the whole agent, on one node or on all."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import click

from host_driver.admin import AdminClient
from host_driver.cluster import ClusterClient
from host_driver.control import DEFAULT_TIMEOUT_MS, reach_agent
from kvlane.cluster.roster import DEAD
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import ConfigError, KvlaneError
from kvlane.report.plain_text import plain_text
from kvlane.settings.config import parse_endpoint
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import reaches_agent
from kvlane_tools.command_line.tasks import progress_of, show_outcome


@click.command()
@reaches_agent
@click.option("--tenant", help="Clear only this tenant's blocks.")
@click.option("--all-nodes", is_flag=True, help="Clear each node of TARGET's cluster in turn.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@options.as_json
def clear(
    target: str, tls_directory: str, tenant: str | None, all_nodes: bool, yes: bool, as_json: bool
) -> None:
    """Evict the cached blocks of the agent at TARGET, from memory and SSD.

    Persistent blocks and held conversations stay. This erases nothing: the bytes may remain on the
    SSDs and in backups. It needs the permission administer. The exit code is 1 if a node was not
    cleared.
    """
    if tenant == "":
        raise ConfigError("--tenant is empty; name one, or leave the option out to clear all")
    client, capabilities = reach_agent(target, DEFAULT_TIMEOUT_MS, tls_directory)
    client.close()
    is_member = "members" in capabilities.features
    nodes, away = _nodes_of(target, tls_directory) if all_nodes and is_member else ([target], [])
    if not yes:
        whose = "all tenants" if tenant is None else f"tenant {tenant!r}"
        question = f"Evict the cache of {whose} on {', '.join(nodes)}?"
        stays = "Only persistent blocks and held conversations stay."
        click.confirm(plain_text(f"{question} {stays}"), abort=True, err=True)
    outcome = _clear_each(nodes, tls_directory, tenant)
    outcome.notes.extend(f"{each} is away and was not cleared; clear it later." for each in away)
    outcome.is_flawed |= bool(away)
    if is_member and not all_nodes:
        outcome.notes.append("The other nodes still serve their blocks; see --all-nodes.")
    show_outcome(outcome, as_json)


def _nodes_of(target: str, tls_directory: str) -> tuple[list[str], list[str]]:
    """Return the control addresses of the running nodes, and the nodes that may return."""
    view = ClusterClient(target, tls_directory=tls_directory).view()
    others = [each for each in view.members if each.address != view.address]
    running = sorted(each.control for each in others if each.state < DEAD)
    client, _ = reach_agent(target, DEFAULT_TIMEOUT_MS, tls_directory)
    try:
        return [target, *running], list(client.stats().away_members)
    finally:
        client.close()


def _clear_each(nodes: Sequence[str], tls_directory: str, tenant: str | None) -> TaskOutcome:
    """Add the nodes' outcomes up. Only an error of the first one ends the command."""
    total = TaskOutcome()
    figures = Counter[str]()
    tls_names = [parse_endpoint(nodes[0])[0]]
    for node in nodes:
        client = AdminClient(node, tls_directory=tls_directory, tls_names=tls_names)
        try:
            with progress_of(f"clear {node}") as advance:
                outcome = client.clear(tenant=tenant, on_progress=advance)
        except KvlaneError as error:
            if node == nodes[0]:
                raise
            outcome = TaskOutcome(notes=[f"not cleared: {error}"], is_flawed=True)
        figures.update(dict(outcome.figures))
        total.notes.extend(f"{node}: " * (len(nodes) > 1) + each for each in outcome.notes)
        total.is_flawed |= outcome.is_flawed
    total.figures.update(figures)
    return total
