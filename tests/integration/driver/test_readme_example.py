"""The Python example of README.md runs exactly as it is printed."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.repository import ROOT, run_python

README = (ROOT / "README.md").read_text()
EXAMPLES = re.findall(r"^```python\n(.*?)^```$", README, re.M | re.S)


@pytest.mark.slow
def test_readme_example_runs(tmp_path: Path) -> None:
    (example,) = EXAMPLES
    assert "assert" in example
    result = run_python(["-c", example], cwd=tmp_path)
    assert result.returncode == 0, result.stderr
