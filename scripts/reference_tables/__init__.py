"""Tables that ``scripts/write-reference`` puts into pages that are otherwise written by hand.

A module's ``TABLES`` maps the name in a page's mark to the lines of its table.
"""


def row(*cells: str) -> str:
    """One line of a table."""
    return "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in cells) + " |"


def table(*titles: str) -> str:
    """The head of a table."""
    return f"\n{row(*titles)}\n{row(*('---' for _ in titles))}"


def size(nbytes: int) -> str:
    """A limit in the largest unit that divides it."""
    units = {"GiB": 1 << 30, "MiB": 1 << 20, "KiB": 1 << 10, "bytes": 1}
    return next(f"{nbytes // each} {unit}" for unit, each in units.items() if nbytes % each == 0)
