"""The tables of figures, from the results that ``scripts/measure`` has saved."""

import json
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

from reference_tables import row, table

FOLDER = Path(__file__).resolve().parents[2] / "docs/results"
TABLES: dict[str, Iterator[str]] = {}


def result_table(name: str, *patterns: str) -> Iterator[str]:
    """A saved table below its command, processor and commit.

    ``NAME#2`` is the second table of a run. Patterns select rows by their cells, joined by commas.
    """
    name, _, number = name.partition("#")
    saved = json.loads((FOLDER / f"{name}.json").read_text())
    titles, *rows = saved["tables"][int(number or 1) - 1]
    if patterns:
        found = [[r for r in rows if fnmatchcase(",".join(r), f"{p},*")] for p in patterns]
        assert all(found), f"{name} has no row for one of {patterns}"
        rows = [each for some in found for each in some]
    if titles[:3] == ["bench", "median", "unit"]:
        titles = ["row", "kvlane", "against", "ratio"]
        rows = [[each[0], f"{each[1]} {each[2]}", each[3], each[5]] for each in rows]
    elif titles[:3] == ["claimed", "holds", "found"]:
        titles = ["case", "measured"]  # a claim may name its case before a colon
        rows = [[each[0].rpartition(":")[0] or each[4], each[2]] for each in rows]
    yield f"\n`{saved['command']}`; {saved['processor']}; commit {saved['commit']}"
    yield table(*titles)
    yield from (row(*each) for each in rows)
