"""The tables of figures, from the results that ``scripts/measure`` has saved."""

import json
import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

from reference_tables import row, table

FOLDER = Path(__file__).resolve().parents[2] / "docs/results"
TABLES: dict[str, Iterator[str]] = {}
SIDE = re.compile(r"(?:^|,) ([A-Za-z ]+?) ((?:under )?[\d.]+(?: s\b)?)")
"""A side and its figure, as in "1.02 times: default 0.28 s, no cache 0.275 s"."""


def claim_rows(rows: list[list[str]]) -> tuple[list[str], list[list[str]]]:
    """The titles and rows of claims. Sides that each row names get a column."""
    cases = [each[0].rpartition(":")[0] or each[4] for each in rows]  # a case precedes a colon
    found = [each[2] for each in rows]
    sides = [dict(SIDE.findall(text.partition("times:")[2])) for text in found]
    if not sides[0] or any(list(each) != list(sides[0]) for each in sides):
        return ["case", "measured"], [list(each) for each in zip(cases, found, strict=True)]
    return ["case", *sides[0], "ratio"], [
        [case, *each.values(), text.split()[0]]
        for case, each, text in zip(cases, sides, found, strict=True)
    ]


def result_table(name: str, *words: str) -> Iterator[str]:
    """A saved table below its command, processor and commit.

    ``NAME#2`` is the second table of a run. Patterns select rows by their cells, joined by commas.
    A pattern after a minus sign leaves out the columns with such a title.
    """
    patterns = [word for word in words if not word.startswith("-")]
    hidden = [word[1:] for word in words if word.startswith("-")]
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
        titles, rows = claim_rows(rows)
    kept = [i for i, title in enumerate(titles) if not any(fnmatchcase(title, p) for p in hidden)]
    titles, *rows = ([each[i] for i in kept] for each in (titles, *rows))
    yield f"\n`{saved['command']}`; {saved['processor']}; commit {saved['commit']}"
    yield table(*titles)
    yield from (row(*each) for each in rows)
