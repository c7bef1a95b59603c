"""Translate a protocol into AArch64 instructions, by reading the source."""

from __future__ import annotations

import re
from pathlib import Path

from tests.litmus.protocols import Protocol
from tests.support.repository import ROOT

VERDICTS = Path(__file__).with_name("verdicts.json")
_ACCESSES = {
    "W": {
        "fetch_add(": "LDADDAL X2,X3",
        "store_release(": "STLR X2",
        "STORE(": "STLR X2",
        "": "STR X2",
    },
    "R": {
        "fetch_add(": "LDADDAL XZR,X#",
        "load_acquire(": "LDAPR X#",
        "LOAD(": "LDAPR X#",
        "": "LDR X#",
    },
}
"""LDAPR is the weaker of Arm's two acquires, and LLVM takes it for a Cortex-A78."""
_FENCE = re.compile(r"^ *(full_fence|FULL_FENCE|publish)\(\)", re.MULTILINE)
_CHECK = re.compile(r"^ +check\(.*\n", re.MULTILINE)
"""A kernel's check is no part of a protocol, because production does not run it."""


def _around(place: str) -> tuple[str, str, str]:
    """Return the text of a function before a line, the line, and the text after it."""
    if not place:
        return "", "", ""
    file, function, text = place.split(":", 2)
    source = _CHECK.sub("", (ROOT / file).read_text())
    body = re.search(rf"^\w[\w ]* {function}\(.*\n((?:[ {{)].*\n|\n)+)", source, re.M)
    assert body, f"{file} has no {function}; update tests/litmus/protocols.py"
    line = re.search(rf"^.*{re.escape(text[1:])}.*$", body[1], re.M)
    assert line, f"{place} is gone; update tests/litmus/protocols.py"
    return body[1][: line.start()], line[0], body[1][line.end() :]


def _thread(kinds: str, places: tuple[str, str]) -> list[str]:
    (before, first, after), (until, second, _) = map(_around, places)
    between = after + until
    if places[0] != places[1] and places[0].split(":")[:2] == places[1].split(":")[:2]:
        assert len(before) < len(until), f"{places} have changed their order"
        between = until[len(before) :]
    steps = []
    for index, ((kind, word), line) in enumerate(zip(kinds.split(), (first, second), strict=True)):
        instruction = next(each for call, each in _ACCESSES[kind].items() if call in line)
        steps.append(f"{instruction.replace('#', str(index))},[X{8 if word == 'x' else 9}]")
    fences = set(_FENCE.findall(between))
    if kinds.split()[1][0] == "R":
        fences.discard("publish")  # a release fence promises nothing for a later load
    return [steps[0], "DMB ISH" if fences else "NOP", steps[1]]


def rows_of(protocol: Protocol) -> list[str]:
    """Return the instructions of both threads, and the outcome that must not exist."""
    threads = map(_thread, protocol.shape, (protocol.first, protocol.second))
    return [
        *(f"{a} | {b};" for a, b in zip(*threads, strict=True)),
        f"exists ({protocol.shape[2]})",
    ]


def unordered(protocol: Protocol) -> Protocol:
    """Return the control, whose first thread has plain accesses and no fence."""
    return protocol._replace(first=("", ""))
