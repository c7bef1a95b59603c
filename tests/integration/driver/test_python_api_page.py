"""The examples of docs/python-api.md run as printed, and the reference has all exported names."""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path

import pytest

import host_driver
from tests.support.documents import section
from tests.support.repository import ROOT, run_python

PAGE = (ROOT / "docs/python-api.md").read_text()
EXAMPLES = re.findall(r"^```python\n(.*?)^```$", PAGE, re.M | re.S)


@pytest.mark.slow
@pytest.mark.parametrize(
    "example", EXAMPLES, ids=["blocking", "registered", "asyncio", "fallback", "chat", "jobs"]
)
def test_example_runs(example: str, tmp_path: Path) -> None:
    assert "assert" in example
    result = run_python(["-c", example], cwd=tmp_path)
    assert result.returncode == 0, result.stderr


def test_every_exported_name_is_mentioned() -> None:
    text = PAGE + (ROOT / "docs/reference/driver.md").read_text()
    assert [name for name in host_driver.__all__ if not re.search(rf"\b{name}\b", text)] == []


def test_every_driver_setting_has_a_row() -> None:
    table = section((ROOT / "docs/reference/settings.md").read_text(), "Driver settings")
    rows = re.findall(r"^\| `(\w+)` \|", table, re.M)
    assert rows == [field.name for field in fields(host_driver.DriverConfig)]
