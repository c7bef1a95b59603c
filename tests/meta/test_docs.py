"""Every page can be found, and documents name only pages, targets and commands that exist."""

from __future__ import annotations

import re
import shlex
import traceback
from dataclasses import fields
from pathlib import Path

import click
import pytest

from dpu_agent.config import AgentConfig
from kvlane.base.settings.config import load_text
from kvlane.errors import ConfigError
from kvlane_tools.command_line.agent_file import AgentFile
from kvlane_tools.command_line.main import SUBCOMMANDS, main
from kvlane_tools.command_line.overrides import AGENT_FLAGS, Flags
from kvlane_tools.command_line.virtual_run import virtual_replay
from tests.support import documents
from tests.support.repository import ROOT, listed_files, relative

DOCUMENTS = [path for path in listed_files() if path.suffix == ".md"]
DOCS = ROOT / "docs"
INTERNALS = DOCS / "internals"
MANUAL = [ROOT / "README.md", *sorted([*DOCS.glob("*.md"), *DOCS.glob("reference/*.md")])]
PACKAGES = "kvlane", "kvlane_tools", "host_driver", "dpu_agent", "emulator"
MAX_WORDS = 80_000
TARGETS = re.findall(r"^([a-z0-9-]+):", (ROOT / "Makefile").read_text(), re.M)


@pytest.mark.parametrize("path", DOCUMENTS, ids=relative)
def test_document(path: Path) -> None:
    text = path.read_text()
    assert documents.broken_links(text, path) == []
    assert documents.wrong_titles(text) == []
    assert documents.unknown_targets(text, TARGETS) == []
    assert documents.unknown_commands(text, SUBCOMMANDS) == []


def refused_parts(text: str) -> list[str]:
    """The settings, command lines and imports of a page that do not work as they are printed."""
    refused = documents.failed_imports(text, PACKAGES)
    for each in documents.printed_settings(text, [field.name for field in fields(AgentConfig)]):
        try:
            load_text(AgentConfig, each, each)
        except ConfigError as error:
            frames = traceback.extract_tb((error.__cause__ or error).__traceback__)
            # A line in prose may need the settings that the page gives elsewhere.
            if "\n" in each or "validate" not in (frame.name for frame in frames):
                refused.append(str(error))
    lines = [*documents.printed_commands(text)]
    lines += [
        ["agent", *shlex.split(each)] for each in re.findall(r"`(--set '?[a-z]+\.[^`]+=.*?)`", text)
    ]
    for words in lines:
        try:
            if "--virtual" in words:  # a command of its own
                documents.parse_command(virtual_replay, [w for w in words[1:] if w != "--virtual"])
                continue
            values = documents.parse_command(main, words)
            if words[0] in ("agent", "emulate", "doctor", "config"):
                short = {name: values[name] for name in AGENT_FLAGS if name in values}
                listed = (values.get(name, ()) for name in ("settings", "networks"))
                AgentFile(flags=Flags(short, *listed)).load()
        except (click.UsageError, ConfigError) as error:
            refused.append(f"kvlane {' '.join(words)}: {error}")
    return refused


@pytest.mark.parametrize("path", MANUAL, ids=relative)
def test_a_pages_settings_commands_and_imports_are_accepted(path: Path) -> None:
    assert refused_parts(path.read_text()) == []


@pytest.mark.parametrize(
    "text",
    [
        "`nvme.compression: zip`",
        "```yaml\n# agent.yaml\nstore:\n  size: 1\n```",
        "`--set tenants.a.share=2`",
        "```sh\nkvlane agent \\\n  --capacity 4  # small\n```",
        "`kvlane backup list --colour`",
        "`kvlane backup fly`",
        "```python\nfrom host_driver import Step, Stride\n```",
    ],
)
def test_control_what_is_printed(text: str) -> None:
    assert len(refused_parts(text)) == 1


def test_each_claim_of_security_names_a_test_that_exists() -> None:
    page = (INTERNALS / "security-claims.md").read_text()
    named = re.findall(r"`(test_\w+\.py)::(\w+)`", page)
    sources = {path.name: path for path in (ROOT / "tests").rglob("test_*.py")}
    assert named
    assert [name for file, name in named if f"def {name}(" not in sources[file].read_text()] == []


@pytest.mark.parametrize(
    ("index", "folder"),
    [
        ("README.md", DOCS),
        ("ARCHITECTURE.md", INTERNALS),
        *(("docs/README.md", folder) for folder in (DOCS, DOCS / "reference", INTERNALS)),
    ],
)
def test_an_index_links_to_each_page(index: str, folder: Path) -> None:
    path = ROOT / index
    pages = set(folder.glob("*.md")) - {path}
    assert documents.pages_linked(path.read_text(), path, folder) == pages


def test_the_manual_links_to_each_page_of_the_reference() -> None:
    folder = DOCS / "reference"
    pages = {ROOT / "README.md", *DOCS.glob("*.md")} - {DOCS / "README.md"}
    linked = [documents.pages_linked(page.read_text(), page, folder) for page in pages]
    assert set().union(*linked) == set(folder.glob("*.md"))


def word_count(text: str) -> int:
    """The words of a page as ``tr -d '|' | wc -w`` counts them, so without the bars of tables."""
    return len(text.replace("|", "").split())


def test_the_docs_stay_within_their_limit_of_words() -> None:
    total = sum(word_count(path.read_text()) for path in DOCUMENTS if DOCS in path.parents)
    assert 0 < total <= MAX_WORDS, "say fewer things in docs/, but squeeze no sentence"


def test_control_words() -> None:
    assert word_count("# A page\n\n| one | two cells |\n") == 6


def test_no_file_names_a_missing_page() -> None:
    for path in listed_files():
        assert documents.missing_pages(path.read_text(errors="replace"), ROOT) == [], path


def test_control_links_to_internals() -> None:
    text = "[a](../docs/internals/shm.md#order) [b](../docs/storage.md) [c](#here)"
    linked = documents.pages_linked(text, ROOT / "deploy/README.md", INTERNALS)
    assert linked == {INTERNALS / "shm.md"}


def test_control_missing_pages(tmp_path: Path) -> None:
    assert documents.missing_pages("See docs/storage.md.", ROOT) == []
    assert documents.missing_pages("See docs/storage.md.", tmp_path) == ["docs/storage.md"]


def test_control_links(tmp_path: Path) -> None:
    (tmp_path / "there.md").write_text("# There\n\n## A part, too\n")
    here = tmp_path / "here.md"
    fine = "[a](there.md) [b](there.md#a-part-too) [c](https://example.org) [d](#me) `[e](gone)`"
    assert documents.broken_links(f"# Me\n{fine}\n```\n[f](gone)\n```\n", here) == []
    broken = documents.broken_links("[a](gone.md) [b](there.md#gone) [c](#gone)", here)
    assert broken == [
        "gone.md: no such file",
        "there.md#gone: no such heading",
        "#gone: no such heading",
    ]


def test_control_titles() -> None:
    assert documents.wrong_titles("# One\n\n```sh\n# a comment\n```\n\n## Two\n") == []
    assert documents.wrong_titles("## None\n") == ["0 first-level headings: []"]
    assert documents.wrong_titles("# A\n# B\n") == ["2 first-level headings: ['A', 'B']"]


def test_control_commands() -> None:
    text = "```sh\nmake test\nmake nothing\n```\nUse `kvlane fly`, `a/bin/kvlane status`; make do."
    assert documents.unknown_targets(text, ["test"]) == ["make nothing"]
    assert documents.unknown_commands(text, ["status"]) == ["kvlane fly"]
