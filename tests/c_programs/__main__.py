"""``python -m tests.c_programs``: runs unmodified RDMA programs on the emulated devices."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import click

from emulator.nic.profiles import LENIENT, PROFILES
from kvlane_tools.bench.report import markdown_table
from tests.c_programs.running import INSTALL, ProgramRun, both_directions, version_of
from tests.c_programs.table import ROWS, ProgramEnding, ProgramRow, rows_like
from tests.support.repository import ROOT

PAGE = ROOT / "docs/reference/rdma-programs-tested.md"
_BEGIN, _END = "<!-- make c-programs writes from here -->", "<!-- to here -->"
_HEADS = ("program", "version", "client on A", "client on B", "MB received", "packets dropped")


class RowResult(NamedTuple):
    """The endings of a row's two runs."""

    name: str
    version: str
    endings: list[ProgramEnding]


def _cells(row: ProgramRow, runs: list[ProgramRun]) -> list[str]:
    return [
        row.name,
        str(version_of(row.package)),
        *(f"{run.ending.value}, {run.seconds:.1f} s" for run in runs),
        " / ".join(f"{run.received_bytes / 1e6:,.2f}" for run in runs),
        " / ".join(str(run.dropped_packets) for run in runs),
    ]


def _programs(results: Sequence[RowResult]) -> Iterator[list[str]]:
    """Programs with their variants, and each ending that is not good. Equal ones share a line."""
    variants = defaultdict[tuple[str, str], list[str]](list)
    for name, version, endings in results:
        program, _, variant = name.partition(", ")
        others = sorted({each.value for each in endings} - {ProgramEnding.WELL.value})
        note = f" ({' or '.join(others)})" if others else ""
        variants[program, version].append(f"{variant or 'plain'}{note}")
    alike = defaultdict[tuple[str, str], list[str]](list)
    for (program, version), texts in variants.items():
        alike[version, "; ".join(texts)].append(program)
    return ([", ".join(programs), *cells] for cells, programs in alike.items())


def _write_page(results: Sequence[RowResult]) -> None:
    text = PAGE.read_text()
    parts = (
        f"{text[: text.index(_BEGIN)]}{_BEGIN}\n",
        markdown_table(("program", "version", "runs"), list(_programs(results))),
        text[text.index(_END) :],
    )
    PAGE.write_text("\n".join(parts))


@click.command()
@click.option("--only", default="", metavar="NAME", help="Run the rows whose name contains NAME.")
@click.option("--write-docs", is_flag=True, help=f"Write the results into {PAGE.name}.")
@click.option("--sanitize", is_flag=True, help="Run under the sanitizer, which must find nothing.")
@click.option(
    "--like",
    type=click.Choice([name for name in PROFILES if name != LENIENT]),
    help="Run each program with this profile, and without faults.",
)
def main(only: str, like: str | None, sanitize: bool, write_docs: bool) -> None:
    """Run each program in both directions. The exit code is 1 after an unexpected result."""
    table = rows_like(like) if like else ROWS
    rows = [replace(row, sanitizes=sanitize) for row in table if only.lower() in row.name.lower()]
    if not rows:
        names = "; ".join(row.name for row in table)
        raise click.UsageError(f"no row matches {only!r}; choose from: {names}")
    if (only or like or sanitize) and write_docs:
        raise click.UsageError("the page needs all plain rows; leave out the other options")
    if missing := sorted({row.package for row in rows if not version_of(row.package)}):
        raise click.ClickException(f"packages are missing: {', '.join(missing)}; {INSTALL}")
    results, unexpected = [], 0
    click.echo(" | ".join(_HEADS))
    for row in rows:
        runs = list(both_directions(row))
        version = str(version_of(row.package))
        results.append(RowResult(row.name, version, [run.ending for run in runs]))
        click.echo(" | ".join(_cells(row, runs)))
        for run in runs:
            if run.ending not in row.expected:
                unexpected += 1
                click.echo(f"Unexpected result of {row.name}:\n{run.output}", err=True)
    if write_docs:
        _write_page(results)
    click.echo(f"{unexpected} of {2 * len(rows)} runs had an unexpected result.")
    sys.exit(1 if unexpected else 0)


if __name__ == "__main__":
    main()
