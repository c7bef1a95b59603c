"""``kvlane cluster``: see and change a cluster through any of its agents."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import click
from rich.table import Table

from dpu_agent.cluster.protocol.membership.roster import DEAD, STATE_NAMES
from dpu_agent.security.cluster_key_file import add_key
from host_driver.cluster import ClusterClient
from host_driver.control import ControlClient
from kvlane.base.settings.config import parse_endpoint
from kvlane.cluster.v1.cluster_pb2 import HandOverResponse
from kvlane.cluster.v1.gossip_pb2 import Member
from kvlane.errors import AgentUnreachableError, ConfigError
from kvlane.limits import KEY_BYTES
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import reaches_agent
from kvlane_tools.command_line.cluster_progress import drain_text, repair_text, showing_drain
from kvlane_tools.command_line.confirmation import confirm, yes_option
from kvlane_tools.command_line.remedies import echo_remedies
from kvlane_tools.report.terminal import cell, terminal_text
from kvlane_tools.report.words import counted

_STATUS = {
    "members": "{alive_members} alive, {suspect_members} suspect, {dead_members} dead, "
    "{left_members} left",
    "blocks": "{held_blocks:,} held, {fetched_blocks_total:,} fetched, {sent_blocks_total:,} sent",
    "directory": "{directory_entries:,} entries here, each on {directory_replicas} nodes; "
    "lag {lag_seconds:.2f} s{filling}",
    "searches": "{searches_total:,} with {hops_total:,} hops; {hits_total:,} hits, "
    "{misses_total:,} misses; {wants_total:,} direct fetches",
    "copies": "{copied_blocks_total:,} made for stores, {repaired_blocks_total:,} in repairs; "
    "{lacking_copies:,} lacking; deletions remembered: {noted_deletions:,}",
    "trouble": "{unanswered_total:,} requests unanswered, {refused_messages_total:,} messages "
    "refused, awareness {awareness}",
}
_COLUMNS = ("address", "state", "control", "zone", "machine_name", "capacity_blocks")
_INNER_FIELDS = ("accuser", "shared_sums", "forgotten_files")


@click.group()
def cluster() -> None:
    """See and change a cluster through any of its agents."""


def _command(function: Callable[..., None]) -> click.Command:
    """Register a subcommand that reaches an agent, and takes --json."""
    # Every argument of join is a seed, and a seed looks like a target.
    has_argument = function.__name__ != "join"
    return cluster.command()(reaches_agent(options.as_json(function), has_argument=has_argument))


def _show(facts: Mapping[str, Any], as_json: bool, rows: Iterable[Iterable[object]] = ()) -> None:
    table = Table.grid(padding=(0, 2))
    for row in rows or facts.items():
        texts = (", ".join(each) or "none" if isinstance(each, list) else each for each in row)
        table.add_row(*(cell(str(text)) for text in texts))
    click.echo(json.dumps(facts, indent=2) if as_json else terminal_text(table).rstrip())


@_command
def status(target: str, tls_directory: str, as_json: bool) -> None:
    """Show nodes, directory, replicas and the recommended size as one agent sees them."""
    view = ClusterClient(target, tls_directory=tls_directory).view()
    figures = {name: int(v) if v.is_integer() else v for name, v in sorted(view.figures.items())}
    settings, source = json.loads(view.settings), "the agent's file"
    if revision := figures["settings_revision"]:
        source = f"etcd, revision {revision}{'' if figures['etcd_up'] else ' (unreachable now)'}"
    with closing(ControlClient(target, tls_directory=tls_directory)) as client:
        client.get_capabilities()  # refuses an agent that may lack figures
        stats = client.stats()
    conditions = dict(sorted(stats.conditions.items()))
    drains = any(each.draining for each in view.members if each.address == view.address)
    filling = "; filling, so lookups are slower" if figures.get("filling_directory") else ""
    rows = [
        (
            "agent",
            view.address + f" in cluster {view.name}" * bool(view.name) + ", draining" * drains,
        ),
        *(("condition", f"{name}: {text}") for name, text in conditions.items()),
        *((name, line.format(**figures, filling=filling)) for name, line in _STATUS.items()),
        *(
            row
            for row in (("drain", drain_text(figures)), ("repair", repair_text(figures)))
            if row[1]
        ),
        *[("advice", f"{figures.get('recommended_members')} nodes: {view.advice}")][
            : bool(view.advice)
        ],
        ("settings", f"from {source}; copies: {settings.get('copies', 1)}"),
        ("keys", f"{figures['keys']}, sealing with epoch {figures['key_epoch']}"),
    ]
    facts = {"address": view.address, **figures, "settings": settings}
    facts |= {"name": view.name, "advice": view.advice}
    _show(facts | {"conditions": conditions}, as_json, rows)
    if not as_json:
        echo_remedies(stats.away_members, target, tls_directory)


@_command
def members(target: str, tls_directory: str, as_json: bool) -> None:
    """List all nodes with their state, zone and machine."""
    listed = [
        _facts_of(member)
        for member in ClusterClient(target, tls_directory=tls_directory).view().members
    ]
    marks = [", draining" * e["draining"] + ", withholding" * e["withholds"] for e in listed]
    shown = [
        each | {"state": each["state"] + mark} for each, mark in zip(listed, marks, strict=True)
    ]
    _show({"members": listed}, as_json, [_COLUMNS, *([e[c] for c in _COLUMNS] for e in shown)])


def _facts_of(member: Member) -> dict[str, Any]:
    names = (field.name for field in Member.DESCRIPTOR.fields if field.name not in _INNER_FIELDS)
    facts = {name: getattr(member, name) for name in names}
    ids = {"boot": f"{member.boot:016x}", "files_id": f"{member.files_id:016x}"}
    return facts | ids | {"state": STATE_NAMES[member.state]}


@_command
@click.argument("key")
def where(key: str, target: str, tls_directory: str, as_json: bool) -> None:
    """Name the nodes that hold the block of KEY, 64 hexadecimal digits; exit 1 for none."""
    if not (digits := re.fullmatch(rf"(?:0x)?([0-9a-f]{{{2 * KEY_BYTES}}})", key.strip().lower())):
        raise ConfigError(f"{key!r} is not a key; write the 64 digits of bytes(key).hex()")
    found = ClusterClient(target, tls_directory=tls_directory).locate(bytes.fromhex(digits[1]))
    _show({"holders": list(found.holders), "homes": list(found.homes)}, as_json)
    raise click.exceptions.Exit(0 if found.holders else 1)


@_command
@click.argument("seeds", nargs=-1, required=True)
def join(seeds: tuple[str, ...], target: str, tls_directory: str, as_json: bool) -> None:
    """Have an agent join the cluster of SEEDS, the cluster.listen of other agents."""
    for seed in seeds:
        parse_endpoint(seed)
    if not (reached := ClusterClient(target, tls_directory=tls_directory).join(seeds)):
        raise AgentUnreachableError(
            "no seed has answered; name the cluster.listen of another agent with the same keys "
            "and cluster.name, and see the conditions in kvlane status"
        )
    _show({"reached": reached}, as_json)


@_command
@click.option("--cancel", is_flag=True, help="End a drain: the agent takes sessions again.")
def drain(cancel: bool, target: str, tls_directory: str, as_json: bool) -> None:
    """Hand an agent's blocks and conversations to the others; exit 1 when some are left.

    The agent refuses new sessions until --cancel or a restart. Blocks that its hosts store during
    the handover stay behind. The drain outlasts this command: `status` shows it, and a second
    `drain` waits for it.
    """
    if cancel:
        with closing(ControlClient(target, tls_directory=tls_directory)) as control:
            control.cancel_drain()
        _show({"state": "serving"}, as_json)
        return
    with showing_drain(client := ClusterClient(target, tls_directory=tls_directory)):
        done = client.drain()
    _tell_handover(done, as_json)
    raise click.exceptions.Exit(1 if done.left_blocks or done.left_conversations else 0)


@_command
@click.option("--if-surplus", is_flag=True, help="Stay, and exit 0, unless fewer are recommended.")
def leave(if_surplus: bool, target: str, tls_directory: str, as_json: bool) -> None:
    """Take an agent out of its cluster for good; exit 1 if it still has what must be kept.

    It lets its hosts move, and hands over conversations, persistent blocks and then the rest. Stop
    it afterwards. If it is started again, it drops its blocks. `drain --cancel` undoes this.
    """
    client = ClusterClient(target, tls_directory=tls_directory)
    if if_surplus:
        view = client.view()
        serving = [m for m in view.members if m.state < DEAD and not (m.draining or m.withholds)]
        if view.figures.get("recommended_members", len(serving)) >= len(serving):
            _show({"state": "staying", "advice": view.advice}, as_json)
            return
    with showing_drain(client):
        done = client.drain(leaves=True)
    _tell_handover(done, as_json)
    raise click.exceptions.Exit(1 if done.left_persistent_blocks or done.left_conversations else 0)


@_command
def keep(target: str, tls_directory: str, as_json: bool) -> None:
    """Have a fenced node serve its blocks, although some may have been deleted."""
    kept = ClusterClient(target, tls_directory=tls_directory).admit(drops=False)
    _show({"kept_blocks": kept}, as_json)


@_command
@yes_option
def drop(target: str, tls_directory: str, as_json: bool, yes: bool) -> None:
    """Have a fenced node delete all its blocks and conversations, and serve again."""
    if not yes:
        confirm(_drop_question(target, tls_directory))
    dropped = ClusterClient(target, tls_directory=tls_directory).admit(drops=True)
    _show({"dropped_blocks": dropped}, as_json)


def _drop_question(target: str, tls_directory: str) -> str:
    if not ClusterClient(target, tls_directory=tls_directory).view().figures.get("withholding", 1):
        raise ConfigError("this agent withholds nothing; name one that has blocks_withheld")
    with closing(ControlClient(target, tls_directory=tls_directory)) as client:
        stats = client.stats()
    on_ssd = stats.device_counters.get("nvme_blocks", 0)
    in_memory = stats.store.blocks + stats.device_counters.get("memory_blocks", 0)
    conversations = stats.conversations.get("kept", 0) + stats.conversations.get("copies", 0)
    return (
        f"Delete {counted(on_ssd, 'block')} on SSD, {in_memory:,} in memory, and "
        f"{counted(conversations, 'conversation')} of {target}? That includes persistent and held "
        f"data, also if no other node has a copy."
    )


def _tell_handover(done: HandOverResponse, as_json: bool) -> None:
    _show({field.name: getattr(done, field.name) for field in done.DESCRIPTOR.fields}, as_json)
    if done.left_persistent_blocks:
        click.echo(
            f"{done.left_persistent_blocks:,} persistent blocks are on no other node's SSDs; "
            "keep this agent, or add a node with free SSD space and drain again",
            err=True,
        )
    if done.left_conversations:
        click.echo(
            f"{done.left_conversations:,} conversations are left; see this agent's log, add a "
            "node with SSDs and room for their holds, and drain again",
            err=True,
        )


@_command
@click.argument("address")
def forget(address: str, target: str, tls_directory: str, as_json: bool) -> None:
    """Declare that the node at ADDRESS never returns with its blocks.

    No more deletions are noted for it. If it is heard again, or starts with the same files, it
    is fenced.
    """
    ClusterClient(target, tls_directory=tls_directory).forget(address)
    _show({"forgotten": address}, as_json)


@cluster.command()
@click.argument("file", type=options.FILE)
def keygen(file: Path) -> None:
    """Write a key FILE, or add the key of the next epoch to it."""
    click.echo(f"added the key of epoch {add_key(file)}; give every agent this file")
