"""``kvlane audit``: make the key of an audit log, and check a log."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

import click

from dpu_agent.base.durable_files import write_durably
from dpu_agent.security.audit_keys import make_key_pair, read_public_key
from dpu_agent.security.audit_records import Record, line_of
from dpu_agent.security.audit_verify import MAX_PROBLEMS, AuditVerdict, read_head, verify_log
from kvlane.base.text.plain_text import plain_text
from kvlane.errors import ConfigError
from kvlane_tools.command_line import options


@click.group()
def audit() -> None:
    """Make the key of an audit log, and check a log."""


@audit.command()
@click.argument("file", type=options.FILE)
def keygen(file: Path) -> None:
    """Write a new signing key to FILE, and its public key to FILE.pub."""
    public = make_key_pair(file)
    click.echo(plain_text(f"{file}: the private key, for the agent's audit.signing_key_file"))
    click.echo(plain_text(f"{public}: the public key, for kvlane audit verify --public-key"))


@audit.command()
@click.argument("files", nargs=-1, required=True, type=options.FILE)
@click.option("--public-key", required=True, type=options.FILE, help="The .pub file of keygen.")
@click.option("--live", is_flag=True, help="Accept a log that its agent has not closed.")
@click.option("--head", type=options.FILE, help="A saved head, which the log must contain.")
@click.option("--save-head", type=options.FILE, help="Save an intact log's last signed record.")
@click.option(
    "--first-record", type=options.COUNT, default=1, help="Accept that older records are gone."
)
@options.as_json
def verify(
    files: tuple[Path, ...],
    public_key: Path,
    live: bool,
    head: Path | None,
    save_head: Path | None,
    first_record: int,
    as_json: bool,
) -> None:
    """Name the records of a log that were changed, removed, reordered or cut off.

    FILES are the log and its rotated files. The exit code is 0 for an intact log, and 1 for a
    damaged one. Only a head that you keep elsewhere reveals a log that was put back to an older
    state. A holder of the private key can rewrite all records after that head.
    """
    key = read_public_key(public_key)
    heads = [read_head(head, key)] if head else []
    if save_head and save_head.exists():
        heads.append(read_head(save_head, key))
    kept = max(heads, key=lambda record: record["seq"], default=None)
    logs = [file for file in files if file not in (head, save_head)] or files
    verdict = verify_log(logs, key, heads=heads, first_record=first_record, is_live=live)
    if save_head and verdict.head and not verdict.problems:
        _save(verdict.head, save_head)
    if as_json:
        summary = {"intact": not verdict.problems, "head_given": kept is not None}
        click.echo(json.dumps(summary | asdict(verdict)))
    else:
        click.echo("\n".join(map(plain_text, _describe(verdict, kept))))
    if verdict.problems:
        raise click.exceptions.Exit(1)


def _save(head: Record, path: Path) -> None:
    try:
        write_durably(path, line_of(head))
    except OSError as error:
        raise ConfigError(
            f"{path}: the head cannot be saved ({error.strerror}); name another file"
        ) from None


def _describe(verdict: AuditVerdict, kept: Record | None) -> Iterator[str]:
    for each in verdict.warnings:
        yield f"{each.file}:{each.line}: warning: {each.text}"
    for each in verdict.problems:
        yield f"{each.file}:{each.line}: {each.kind.replace('_', ' ')}: {each.text}"
    if len(verdict.problems) >= MAX_PROBLEMS:
        yield f"The check stops after {MAX_PROBLEMS} problems."
    if verdict.problems or verdict.head is None:
        yield "The log is NOT intact."
        return
    yield f"The log is intact up to record {verdict.head['seq']}, signed {verdict.head['time']}."
    if kept is None:
        yield "An older state of the log would pass too; use --save-head and --head to detect that."
    else:
        yield f"It agrees with the head, record {kept['seq']}."
