"""``kvlane status``: show an agent's state, hit rate, free room and errors on one screen."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing

import click
from rich import box
from rich.table import Table
from rich.text import Text

from dpu_agent.base.hit_rate import NAMESPACE_ROWS
from dpu_agent.base.report.hit_curve import MISS_CAUSES, capacity_text
from dpu_agent.base.report.units import (
    bytes_text,
    drive_writes_text,
    duration_text,
)
from host_driver.control import ControlClient
from kvlane.control.choices import EXPOSED, POLICY, PSP, TLS
from kvlane.errors import AgentUnreachableError, DeadlineError
from kvlane_tools.command_line import options
from kvlane_tools.command_line.access import reaches_agent
from kvlane_tools.command_line.agent_report import (
    AgentReport,
    LookupCounts,
    Value,
    moved_text,
    number,
)
from kvlane_tools.command_line.remedies import echo_remedies
from kvlane_tools.report.terminal import cell, terminal_lines, terminal_text

_LINES_BESIDE_NAMESPACES = 18
_MOST_TENANTS = 8
_MOST_WAIT_S = 86_400
_ASK_EVERY_S = 0.2
_MOST_CHOICES = 4
_LINES_OF_A_NAMESPACE = 2
_DAY_MS = 86_400_000


def fetch_report(target: str, tls_directory: str) -> AgentReport:
    """Ask an agent for its capabilities and counters."""
    with closing(ControlClient(target, tls_directory=tls_directory)) as client:
        return AgentReport.of(client.get_capabilities(), client.stats())


def await_report(target: str, tls_directory: str, timeout_s: int) -> AgentReport:
    """Ask until the agent takes sessions and knows its conditions; or raise ``DeadlineError``."""
    end_s = time.monotonic() + timeout_s
    while True:
        try:
            report = fetch_report(target, tls_directory)
            if report.agent["draining"]:
                lack = "it is draining; run `kvlane cluster drain --cancel`, or restart it"
            elif "blocks_withheld" in report.conditions:
                lack = report.conditions["blocks_withheld"]
            elif report.is_starting:
                lack = "it is still starting; see its log, or raise --timeout-s"
            else:
                return report
        except (AgentUnreachableError, DeadlineError) as error:
            lack = str(error)
        if time.monotonic() >= end_s:
            raise DeadlineError(f"{target} takes no sessions after {timeout_s} s: {lack}")
        time.sleep(_ASK_EVERY_S)


@click.command()
@reaches_agent
@click.option("--all", "everything", is_flag=True, help="Print every figure and namespace.")
@click.option("--wait", "waits", is_flag=True, help="Wait until the agent takes sessions.")
@click.option(
    "--timeout-s",
    default=300,
    type=click.IntRange(1, _MOST_WAIT_S),
    help="The longest time that --wait takes.",
)
@options.as_json
def status(
    target: str, everything: bool, waits: bool, timeout_s: int, tls_directory: str, as_json: bool
) -> None:
    """Show state, hit rate, room and trouble of the agent at TARGET.

    TARGET is the host:port of its control plane, 127.0.0.1:50057 by default. --config reads it from
    the agent's file instead. The exit code is 0 when the agent answers.
    """
    if waits:
        report = await_report(target, tls_directory, timeout_s)
    else:
        report = fetch_report(target, tls_directory)
    if as_json:
        click.echo(report.to_json())
        return
    parts = report.to_tables() if everything else screen(report, terminal_lines())
    click.echo(terminal_text(*parts), nl=False)
    echo_remedies(report.away_members, target, tls_directory)


def screen(report: AgentReport, lines: int) -> list[Table | Text]:
    """Return the overview, and as many namespaces as fit into ``lines`` lines."""
    head = Table.grid(padding=(0, 2))
    for label, text in overview(report):
        head.add_row(Text(label, style="bold"), cell(text))
    if not report.namespaces:
        return [head]
    most = max(3, (lines - _LINES_BESIDE_NAMESPACES) // _LINES_OF_A_NAMESPACE)
    ordered = sorted(report.namespaces, key=_interest, reverse=True)
    parts: list[Table | Text] = [head, Text(), _namespaces(ordered[:most])]
    if len(ordered) > NAMESPACE_ROWS and not all("keys_looked_up" in e for e in ordered[:most]):
        told = f"Until the agent restarts, only its first {NAMESPACE_ROWS} namespaces have figures."
        parts.append(Text(told))
    hidden = len(ordered) - most
    if hidden > 0:
        parts.append(Text(f"{hidden:,} more namespaces: see kvlane status --all"))
    return parts


def overview(report: AgentReport) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each row."""
    yield "state", _state(report)
    yield from (("condition", f"{name}: {text}") for name, text in report.conditions.items())
    if report.members:
        yield "cluster", _cluster(report.members)
    yield from _security(report.agent["features"])
    yield from _hits(report)
    yield "room", _room(report.store)
    yield from _lower_tiers(report.device_counters)
    if "nvme_device_bytes" in report.device_counters:
        yield "SSD wear", _wear(report.device_counters, number(report.agent, "uptime_ms"))
    for tenant in sorted(report.tenants, key=lambda e: not e["refused_commands"])[:_MOST_TENANTS]:
        yield "tenant", f"{tenant['name']}: {report.tenant_text(tenant)}".removesuffix(": ")
    if (more := len(report.tenants) - _MOST_TENANTS) > 0:
        yield "tenant", f"{more:,} more; kvlane status --all lists them"
    if (chats := report.conversations).get("kept"):
        held = f"{chats['held']:,} held with {bytes_text(chats['held_bytes'])}"
        if displaced := chats.get("displaced_total"):
            held += f"; {displaced:,} displaced by a crowded catalogue"
        yield "conversations", f"{chats['kept']:,}, of which {held}"
    if "nvmeof_controllers" in (counters := report.device_counters):
        hosts, queues = (number(counters, f"nvmeof_{n}") for n in ("controllers", "connections"))
        proof = "DH-HMAC-CHAP" if counters["nvmeof_authenticates"] else "no authentication"
        yield "NVMe-oF", f"{hosts:,} controllers, {queues:,} connections; {proof}; not encrypted"
    yield "moved", moved_text(report.counted) + _whose(report)
    yield (
        "trouble",
        ", ".join(filter(None, [*report.conditions, _listed(report.trouble)])) or "none",
    )
    if report.mended:
        yield "sent again", _listed(report.mended)
    release = report.agent["kvlane_version"]
    named = f"kvlane {release}, " if release else ""
    longest = f"block size limit {bytes_text(number(report.agent, 'max_block_bytes'))}"
    yield "agent", f"{named}control API {report.agent['version']}; {longest}"
    yield from _transports(report)
    yield "device", str(report.agent["device"])


def _whose(report: AgentReport) -> str:
    if report.is_replay:
        return " (replay)"
    return " (without replays)" if any(report.replays.values()) else ""


def _hits(report: AgentReport) -> Iterator[tuple[str, str]]:
    lookups, curve = report.lookups, report.hit_curve
    if (rate := lookups.hit_rate) is None:
        yield "hit rate", "no lookups yet" + _whose(report)
        return
    counts = f"hosts needed {_counted(lookups.lacked, 'block')} and loaded {lookups.retrieved:,}"
    yield "hit rate", f"{rate:.1%}{_whose(report)}; {counts}"
    if curve and not curve["hit_rates"]:
        yield "would hit", "too little traffic to predict other capacities"
    elif curve:
        others = (
            f"{rate:.0%} {capacity_text(factor, curve['capacity_bytes'], before='with ')}"
            for factor, rate in curve["hit_rates"].items()
            if factor != "1"
        )
        yield "would hit", ", ".join(others)
        misses = curve["misses"]
        causes = (
            f"{misses[cause]:.1%} {text}" for cause, text in MISS_CAUSES.items() if cause in misses
        )
        yield "misses", ", ".join(causes)


def _transports(report: AgentReport) -> Iterator[tuple[str, str]]:
    served = report.agent.get("transports")
    if served and isinstance(served, list):
        yield "transports", ", ".join(served)
    for use in report.transports[:_MOST_CHOICES]:
        reason = use["reason"] or "the host gives no reason"
        yield f"over {use['name']}", f"{_counted(number(use, 'sessions'), 'session')} ({reason})"
    if (more := len(report.transports) - _MOST_CHOICES) > 0:
        yield "", f"{more:,} more reasons; --json lists them"


def _cluster(members: Mapping[str, int]) -> str:
    present = members.get("alive", 0) + members.get("suspect", 0)
    others = (
        f"{count:,} {state}" for state, count in members.items() if count and state != "alive"
    )
    return "; ".join([f"{present:,} nodes" if present > 1 else "this node is alone", *others])


def _security(features: Value) -> Iterator[tuple[str, str]]:
    names = features if isinstance(features, list) else []
    if EXPOSED in names:
        yield "security", "serves its trusted networks, without TLS; see kvlane certs"
    elif TLS in names:
        packets = f"unencrypted RDMA {'refused' if PSP in names else 'allowed'}"
        yield "security", f"mutual TLS; {packets}; {'a' if POLICY in names else 'no'} policy"


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


def _listed(counters: Mapping[str, int]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in counters.items())


def _state(report: AgentReport) -> str:
    agent = report.agent
    state = "starting" if report.is_starting and report.members else "serving"
    if agent["draining"]:
        state = "draining, takes no new sessions"
    if "blocks_withheld" in report.conditions:
        state = "fenced, takes no sessions"
    sessions, most = number(agent, "sessions"), number(agent, "max_sessions")
    count = f"{sessions:,} of " * bool(most) + _counted(most or sessions, "session")
    return f"{state}; {count}; up {duration_text(number(agent, 'uptime_ms'))}"


def _room(store: Mapping[str, Value]) -> str:
    blocks, slot_bytes = number(store, "blocks"), number(store, "block_bytes")
    used, capacity = number(store, "used_bytes"), number(store, "capacity_bytes")
    if not capacity:  # an agent with equal slots
        used, capacity = blocks * slot_bytes, number(store, "capacity_blocks") * slot_bytes
    share = f" ({used / capacity:.0%})" if capacity else ""
    return (
        f"{bytes_text(used)} of {bytes_text(capacity)} used{share} by {_counted(blocks, 'block')}; "
        f"{number(store, 'evicted'):,} evicted"
    )


def _lower_tiers(counters: Mapping[str, Value]) -> Iterator[tuple[str, str]]:
    for tier in ("memory", "nvme"):
        if f"{tier}_blocks" in counters:
            blocks, evicted = (number(counters, f"{tier}_{name}") for name in ("blocks", "evicted"))
            free = counters.get(f"{tier}_free_bytes")
            room = f", {bytes_text(free)} free" if isinstance(free, int) else ""
            yield tier, f"{_counted(blocks, 'block')}{room}; {evicted:,} evicted"
    if "nvme_parity" in counters:
        parity, lost = (number(counters, f"nvme_{name}") for name in ("parity", "lost_directories"))
        yield "parity", f"lost directories: {lost}; {parity - lost} more may be lost"
    if "backups" in counters:
        ages = [
            f"{duration_text(1000 * number(counters, name))} old" if name in counters else "none"
            for name in ("backup_age_s", "backup_verified_age_s")
        ]
        yield "backup", f"newest: {ages[0]}; newest verified: {ages[1]}"


def _wear(counters: Mapping[str, Value], uptime_ms: int) -> str:
    size, written = (number(counters, f"nvme_device_{name}") for name in ("bytes", "written_bytes"))
    rate = written / size * _DAY_MS / max(uptime_ms, 1)
    text = f"{bytes_text(written)} written, {drive_writes_text(rate)} since the start"
    if "nvme_budget_bytes_per_day" not in counters:
        return f"{text}; no budget"
    budget, skipped = (
        number(counters, "nvme_budget_bytes_per_day"),
        number(counters, "nvme_skipped"),
    )
    return f"{text}; budget {drive_writes_text(budget / size)}, {skipped:,} blocks skipped"


def _interest(namespace: Mapping[str, Value]) -> tuple[int, int]:
    moved = number(namespace, "stored_bytes") + number(namespace, "retrieved_bytes")
    return number(namespace, "sessions"), moved


def _namespaces(namespaces: Sequence[Mapping[str, Value]]) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False)
    table.add_column("namespace, model")
    for title in ("sessions", "hit rate", "stored", "retrieved"):
        table.add_column(title, justify="right", no_wrap=True)
    for namespace in namespaces:
        name = cell(str(namespace["name"]))
        if namespace["model"]:
            name.append("\n  ").append_text(cell(str(namespace["model"])))
        table.add_row(name, *_traffic(namespace))
    return table


def _traffic(namespace: Mapping[str, Value]) -> tuple[str, ...]:
    """Format a namespace's session count, and its traffic if the agent counts that separately."""
    sessions = f"{number(namespace, 'sessions'):,}"
    if "keys_looked_up" not in namespace:
        return sessions, "", "", ""
    rate = LookupCounts.of(namespace).hit_rate
    moved = (bytes_text(number(namespace, f"{way}_bytes")) for way in ("stored", "retrieved"))
    return sessions, "-" if rate is None else f"{rate:.1%}", *moved
