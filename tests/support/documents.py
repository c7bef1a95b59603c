"""The checks of test_docs.py. Each check takes a document's text and returns complaints."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Collection, Iterator
from itertools import takewhile
from pathlib import Path
from pkgutil import resolve_name
from textwrap import dedent

import click

_FENCE = re.compile(r"^(```|~~~).*?^\1[ \t]*$", re.M | re.S)
_CODE = re.compile(r"`([^`\n]*)`")
_LINK = re.compile(r"!?\[[^\]]*\]\(([^)\s]+)\)")
_HEADING = re.compile(r"^(#{1,6}) +(.+?) *$", re.M)
_MAKE = re.compile(r"^make ([a-z][a-z0-9-]*)", re.M)
_COMMAND = re.compile(r"(?:^|^\S*bin/|exec kvlane )kvlane ([a-z][a-z-]*)", re.M)


def without_code(text: str) -> str:
    """The prose: neither fenced blocks nor code between backticks."""
    return _CODE.sub("", _FENCE.sub("", text))


def code(text: str) -> str:
    """Only the code, fenced or between backticks, each piece on lines of its own."""
    fenced = [match.group(0) for match in _FENCE.finditer(text)]
    return "\n".join([*fenced, *_CODE.findall(_FENCE.sub("", text))])


def anchors(text: str) -> set[str]:
    """Fragments by which headings are linked to."""
    titles = (match.group(2) for match in _HEADING.finditer(_FENCE.sub("", text)))
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


def broken_links(text: str, path: Path) -> list[str]:
    """Relative links of the document at ``path`` that lead nowhere."""
    complaints = []
    for target in _LINK.findall(without_code(text)):
        if re.match(r"[a-z]+:", target):
            continue
        name, _, fragment = target.partition("#")
        file = path.parent / name
        if not file.exists():
            complaints.append(f"{target}: no such file")
        elif fragment and fragment not in anchors(file.read_text() if name else text):
            complaints.append(f"{target}: no such heading")
    return complaints


def section(text: str, title: str) -> str:
    """The text under a second-level heading, with its subsections."""
    return text.split(f"\n## {title}\n")[1].split("\n## ")[0]


def pages_linked(text: str, path: Path, folder: Path) -> set[Path]:
    """The pages directly in ``folder`` to which the document at ``path`` links."""
    names = (target.partition("#")[0] for target in _LINK.findall(without_code(text)))
    files = {(path.parent / name).resolve() for name in names if name.endswith(".md")}
    return {file for file in files if file.parent == folder}


def missing_pages(text: str, root: Path) -> list[str]:
    """Pages under docs/ that any text names, in a link or not, and that do not exist."""
    named = re.findall(r"(?<![\w/])docs/[\w/-]+\.md", text)
    return [name for name in named if not (root / name).is_file()]


def wrong_titles(text: str) -> list[str]:
    """Anything but exactly one first-level heading."""
    titles = [m.group(2) for m in _HEADING.finditer(_FENCE.sub("", text)) if m.group(1) == "#"]
    return [] if len(titles) == 1 else [f"{len(titles)} first-level headings: {titles}"]


def unknown_targets(text: str, targets: Collection[str]) -> list[str]:
    """``make x`` in code where the Makefile has no x."""
    return [f"make {name}" for name in sorted({*_MAKE.findall(code(text))} - {*targets})]


def unknown_commands(text: str, commands: Collection[str]) -> list[str]:
    """``kvlane x`` in code where the command line has no x."""
    return sorted(
        {f"kvlane {name}" for name in _COMMAND.findall(code(text)) if name not in commands}
    )


def printed_settings(text: str, sections: Collection[str]) -> list[str]:
    """YAML in blocks or between backticks that begins with one of these sections."""
    blocks = [dedent(each) for each in re.findall(r"```yaml\n(.*?) *```", text, re.S)]
    start = re.compile(rf"(#.*\n)*({'|'.join(sections)})(\.[\w.]+)?:\s+\S")
    return [each for each in blocks + _CODE.findall(_FENCE.sub("", text)) if start.match(each)]


def printed_commands(text: str) -> Iterator[list[str]]:
    """The words after ``kvlane`` in each command line, but not in usage lines."""
    lines = code(text).replace("\\\n", " ")
    for line in re.findall(r"(?:^ *|bin/|-- |\$\(|sudo |&& |\| )kvlane ([a-z].*)", lines, re.M):
        if not re.search(r" \[[-A-Z]|[A-Z]\.\.\.|SECTION", line):
            words = shlex.shlex(line, posix=True, punctuation_chars="|&<>);")
            words.whitespace_split = True
            yield list(takewhile(lambda word: not re.fullmatch(r"[|&<>);]+", word), words))


def parse_command(command: click.Command, words: list[str]) -> dict[str, object]:
    """Return the values by name as typed, or raise ``click.UsageError``. Prose may omit some."""
    context = click.Context(command, **command.context_settings)
    try:
        values, rest, _ = command.make_parser(context).parse_args(list(words))
    except click.BadOptionUsage as error:
        if error.option_name != words[-1]:
            raise
        return parse_command(command, words[:-1])
    if not rest:
        return values
    if isinstance(command, click.Group) and (below := command.get_command(context, rest[0])):
        return parse_command(below, rest[1:])
    raise click.UsageError(f"{rest[0]} is unexpected")


def failed_imports(text: str, packages: Collection[str]) -> list[str]:
    """Names of these packages that code imports, and that do not exist."""
    failed = []
    pattern = rf"^ *((?:from|import) (?:{'|'.join(packages)})\b(?:[^(\n;]*\([^)]*\)|[^\n;]*))"
    for line in re.findall(pattern, code(text), re.M):
        (node,) = ast.parse(line).body
        assert isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names:
            name = (
                f"{node.module}:{alias.name}"
                if isinstance(node, ast.ImportFrom)
                else f"{alias.name}:"
            )
            try:
                resolve_name(name)
            except ModuleNotFoundError as error:  # an engine need not be installed
                failed += [name] * (str(error.name).partition(".")[0] in packages)
            except AttributeError:
                failed.append(name)
    return failed
