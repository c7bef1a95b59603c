"""``kvlane conversations``: see and change conversations through any agent of a cluster."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import wraps
from typing import Any

import click

from dpu_agent.base.report.units import bytes_text
from host_driver.conversations.by_name import ConversationClient, FoundConversations
from kvlane.control.v1.conversations_pb2 import Conversation
from kvlane.errors import ConversationNotFoundError
from kvlane.limits import MAX_HOLD_S
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import reaches_agent
from kvlane_tools.command_line.confirmation import confirm, yes_option
from kvlane_tools.command_line.tasks import grid
from kvlane_tools.report.words import counted

_COLUMNS = ("name", "namespace", "version", "tokens", "used", "held until")


@click.group()
def conversations() -> None:
    """See and change conversations. A NAME covers all of a tenant's namespaces."""


def _command(name: str) -> Callable[[Callable[..., FoundConversations]], click.Command]:
    """Register a subcommand that takes a client, and print the conversations that it returns."""

    def register(function: Callable[..., FoundConversations]) -> click.Command:
        @wraps(function)
        def command(
            target: str, tls_directory: str, tenant: str, as_json: bool, **others: Any
        ) -> None:
            client = ConversationClient(target, tenant=tenant, tls_directory=tls_directory)
            found = function(client, **others)
            facts = [_facts_of(each, has_blocks=name == "show") for each in found.conversations]
            if as_json:
                click.echo(json.dumps({"conversations": facts, "unheard": found.unheard}, indent=2))
            else:
                click.echo({"show": _details, "drop": _dropped}.get(name, _table)(facts))
            if found.unheard:
                silent = ", ".join(found.unheard)
                click.echo(f"{silent} may have more, and does not answer", err=True)
                raise click.exceptions.Exit(1)

        tenant = click.option(
            "--tenant", default="", show_default=False, help="A tenant, customer or namespace."
        )
        return conversations.command(name)(reaches_agent(options.as_json(tenant(command))))

    return register


@_command("list")
def list_all(client: ConversationClient) -> FoundConversations:
    """List the conversations that you may read; exit 1 if a node does not answer."""
    return client.find()


@_command("show")
@click.argument("name")
def show(client: ConversationClient, name: str) -> FoundConversations:
    """Show a conversation's versions, holds and expiry, and the tiers of its blocks."""
    return _existing(client, name)


@_command("hold")
@click.argument("name")
@click.option(
    "--ttl-s", type=click.FloatRange(0, MAX_HOLD_S), required=True, help="Seconds; 0 ends the hold."
)
def hold(client: ConversationClient, name: str, ttl_s: float) -> FoundConversations:
    """Keep a conversation from eviction and expiry for some time."""
    return FoundConversations(client.hold(name, ttl_s), [])


@_command("prefetch")
@click.argument("name")
def prefetch(client: ConversationClient, name: str) -> FoundConversations:
    """Bring a conversation's blocks into the top tier."""
    return FoundConversations(client.prefetch(name), [])


@_command("fork")
@click.argument("name")
@click.argument("new_name")
@click.option("--version", type=options.COUNT, help="The version to copy.  [default: the newest]")
def fork(
    client: ConversationClient, name: str, new_name: str, version: int | None
) -> FoundConversations:
    """Make a new conversation that shares the blocks of another."""
    return FoundConversations(client.fork(name, new_name, version), [])


@_command("drop")
@click.argument("name")
@yes_option
def drop(client: ConversationClient, name: str, yes: bool) -> FoundConversations:
    """Remove a conversation, also a held one, and free the blocks that nothing else needs."""
    if not yes:
        confirm(_drop_question(name, _existing(client, name)))
    return FoundConversations(client.drop(name), [])


def _existing(client: ConversationClient, name: str) -> FoundConversations:
    """Return the conversations of a name. There are none only if a node is unheard."""
    if not any(found := client.find(name)):
        raise ConversationNotFoundError(f"conversation {name!r} does not exist; see the list")
    return found


def _drop_question(name: str, found: FoundConversations) -> str:
    parts = [
        f"{counted(len(each.versions), 'version')} with {counted(each.blocks, 'block')} in "
        f"{each.namespace!r}{', held' * bool(each.leases)}"
        for each in found.conversations
    ]
    parts += [f"an unknown part on {node}, which does not answer" for node in found.unheard]
    return f"Drop conversation {name!r} ({'; '.join(parts)})?"


def _facts_of(each: Conversation, *, has_blocks: bool) -> dict[str, Any]:
    versions = [
        {"number": one.number, "tokens": one.tokens, "committed_ms": one.committed_ms}
        for one in each.versions
    ]
    names = ["name", "namespace", "member", "row_bytes", "created_ms", "used_ms", "expires_ms"]
    facts = {name: getattr(each, name) for name in names} | {
        "version": versions[-1]["number"] if versions else 0,
        "tokens": versions[-1]["tokens"] if versions else 0,
        "versions": versions,
        "held_until_ms": max(each.leases.values(), default=0),
        "leases": dict(sorted(each.leases.items())),
        "is_rival": each.is_rival,
        **{field.name: getattr(each.terms, field.name) for field in each.terms.DESCRIPTOR.fields},
    }
    if has_blocks:
        tiers = list(each.blocks_by_tier)
        facts |= {"blocks": each.blocks, "bytes": each.bytes, "blocks_by_tier": tiers}
        facts["tiers"] = list(each.tiers) or [f"tier {n}" for n in range(1, len(tiers) + 1)]
        facts["lost_blocks"] = each.blocks - sum(tiers)
    return facts


def _time(since_ms: int) -> str:
    moment = datetime.fromtimestamp(since_ms / 1000, UTC)
    return moment.strftime("%Y-%m-%d %H:%M:%SZ") if since_ms else "-"


def _table(facts: Sequence[dict[str, Any]]) -> str:
    rows = [
        [
            *(each[name] for name in _COLUMNS[:4]),
            _time(each["used_ms"]),
            _time(each["held_until_ms"]),
        ]
        for each in facts
    ]
    return grid([_COLUMNS, *rows]) if rows else "no conversations"


def _dropped(facts: Sequence[dict[str, Any]]) -> str:
    rows = [("dropped", each["name"], "in", each["namespace"]) for each in facts]
    return grid(rows) if rows else "no conversations"


def _details(facts: Sequence[dict[str, Any]]) -> str:
    parts = []
    for each in facts:
        middle = "dropped" if each["drop_middle"] else "demoted"
        window = f"first {each['sink_tokens']} and last {each['window_tokens']:,}; middle {middle}"
        counts = zip(each["blocks_by_tier"], each["tiers"], strict=True)
        tiers = ", ".join(f"{count:,} in {tier}" for count, tier in counts)
        rows = [
            *((name, each[name]) for name in ("name", "namespace", "member") if each[name]),
            ("blocks", f"{each['blocks']:,} with {bytes_text(each['bytes'])}"),
            ("by tier", f"{tiers}; {each['lost_blocks']:,} lost"),
            ("window", window if each["window_tokens"] else "-"),
            *(
                (name.replace("_", " "), _time(each[f"{name}_ms"]))
                for name in ("created", "used", "held_until", "expires")
            ),
            *(
                (
                    f"version {one['number']}",
                    f"{one['tokens']:,} tokens, {_time(one['committed_ms'])}",
                )
                for one in each["versions"]
            ),
        ]
        parts.append(grid(rows))
    return "\n\n".join(parts)
