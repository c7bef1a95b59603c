"""The generated pages of docs/reference are fresh, and each public name exists and is shown."""

from __future__ import annotations

import re
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

import host_driver
from tests.support.documents import code, section
from tests.support.repository import ROOT, run_python

FOLDER = ROOT / "docs/reference"
API = (FOLDER / "api.md").read_text()


def listed(title: str) -> dict[str, list[str]]:
    """The first cell of each row under this heading, and the names in its second cell."""
    rows = re.findall(r"^\| `([\w.]+)` \|(.*?)\|", section(API, title), re.M)
    assert rows
    return {first: re.findall(r"`(\w+)`", names) for first, names in rows}


def unshown(names: list[str], pages: list[str]) -> list[str]:
    """The names that no page has in its code. Prose may use the same word for something else."""
    words = {word for page in pages for word in re.findall(r"\w+", code(page))}
    return [name for name in names if name not in words]


@pytest.mark.slow
def test_the_generated_pages_are_fresh(tmp_path: Path) -> None:
    for name in "reference", "internals":
        (tmp_path / name).mkdir()
    result = run_python([str(ROOT / "scripts/write-reference"), str(tmp_path)], cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    fresh = {page.relative_to(tmp_path): page.read_text() for page in tmp_path.rglob("*.md")}
    assert fresh
    committed = {name: (FOLDER.parent / name).read_text() for name in fresh}
    assert committed == fresh, "run scripts/write-reference"


@pytest.mark.parametrize(("module", "names"), listed("Names").items())
def test_public_names_import(module: str, names: list[str]) -> None:
    assert names
    assert [name for name in names if not hasattr(import_module(module), name)] == []


@pytest.mark.parametrize(("module", "names"), listed("Entry points of engines").items())
def test_entry_points_of_engines_exist(module: str, names: list[str]) -> None:
    """They import their engines, which only the environments of ``make engines`` have."""
    spec = find_spec(module)
    assert spec is not None
    source = Path(str(spec.origin)).read_text()
    assert [name for name in names if not re.search(rf'class {name}\b|"{name}"', source)] == []


@pytest.mark.parametrize("title", ["Names", "Entry points of engines"])
def test_each_public_name_is_on_a_user_page(title: str) -> None:
    pages = {ROOT / "README.md", *FOLDER.parent.glob("*.md"), *FOLDER.glob("*.md")}
    texts = [page.read_text() for page in pages - {FOLDER / "api.md"}]
    names = [name for row in listed(title).values() for name in row]
    assert unshown(names, texts) == [], "document them, or take them out of scripts/write-reference"


def test_a_name_in_prose_or_within_another_is_not_shown() -> None:
    page = "A Command calls `connect_sync`.\n\n```python\nStep()\n```\n"
    assert unshown(["Command", "connect", "connect_sync", "Step"], [page]) == ["Command", "connect"]


def test_the_driver_exports_exactly_its_listed_names() -> None:
    assert sorted(listed("Names")["host_driver"]) == sorted(host_driver.__all__)
