"""The C program of data races and hangs, and the lines that its findings must name."""

from __future__ import annotations

import re

from tests.support.rdma.verbs_checks import SOURCE, build_program

RACES = SOURCE.with_name("races.c")
WRONG_DATA = 9
_TEXT = RACES.read_text()
SCENES = re.findall(r"^void (\w+)", _TEXT, re.M)


def scenes(*prefixes):
    return [name for name in SCENES if name.startswith(prefixes)]


def build_races(folder, *flags):
    return build_program(
        "races", folder, "-D_GNU_SOURCE", "-rdynamic", "-g", *flags, "-ldl", "-lrdmacm"
    )


def line_of(part):
    return f"races.c:{_TEXT.count('\n', 0, _TEXT.index(part)) + 1}"


def named_lines(scene):
    """Return the places of a scene's lines that have the comment "named"."""
    lines, current = set(), None
    for number, line in enumerate(_TEXT.splitlines(), 1):
        current = found[1] if (found := re.match(r"void (\w+)", line)) else current
        if current == scene and "/* named */" in line:
            lines.add(f"races.c:{number}")
    assert lines
    return lines


def lines_in(text):
    return set(re.findall(r"races\.c:\d+", text))
