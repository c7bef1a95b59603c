"""The generated pages of docs/reference are fresh, and the listed public names can be imported."""

from __future__ import annotations

import re
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

import host_driver
from tests.support.documents import section
from tests.support.repository import ROOT, run_python

FOLDER = ROOT / "docs/reference"
API = (FOLDER / "api.md").read_text()


def listed(title: str) -> dict[str, list[str]]:
    """The first cell of each row under this heading, and the names in its second cell."""
    rows = re.findall(r"^\| `([\w.]+)` \|(.*?)\|", section(API, title), re.M)
    assert rows
    return {first: re.findall(r"`(\w+)`", names) for first, names in rows}


@pytest.mark.slow
def test_the_generated_pages_are_fresh(tmp_path: Path) -> None:
    result = run_python([str(ROOT / "scripts/write-reference"), str(tmp_path)], cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    fresh = {page.name: page.read_text() for page in tmp_path.glob("*.md")}
    assert fresh
    committed = {name: (FOLDER / name).read_text() for name in fresh}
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


def test_the_driver_exports_exactly_its_listed_names() -> None:
    assert sorted(listed("Names")["host_driver"]) == sorted(host_driver.__all__)
