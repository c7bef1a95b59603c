"""``make test`` prints the output of lint after that of pytest, and fails if either fails."""

import os
import subprocess

import pytest

from tests.support.repository import ROOT

TOOLS = ["pytest", "ruff", "mypy", "lint-imports"]


@pytest.mark.parametrize("failing", [None, *TOOLS])
def test_the_failure_of_any_tool_fails_the_target(tmp_path, failing):
    for tool in TOOLS:
        (tmp_path / tool).write_text(f"#!/bin/sh\necho ran {tool}\nexit {int(tool == failing)}\n")
        (tmp_path / tool).chmod(0o755)
    (tmp_path / "Makefile").symlink_to(ROOT / "Makefile")
    for name in ("pyproject.toml", "scripts/venv", ".venv/.test"):  # the stamp is the newest
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    command = ["make", "-C", tmp_path, "test", "BIN=."]
    variables = {"PATH": os.environ["PATH"]}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode == 0) == (failing is None), done.stderr
    assert done.stdout.index("ran pytest") < done.stdout.index("ran ruff")
    assert f"ran {failing or TOOLS[-1]}" in done.stdout
