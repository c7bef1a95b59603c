"""Time the sample project on a wheel: ``python -m tests.warm.sample_project WHEEL``.

Without a wheel it times the sources, with the kernel cache as it is.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path

import click

from tests.studies.data_path.first_start import install
from tests.support.repository import ROOT, run_python

SAMPLE = ROOT / "examples" / "pytest_project"
FIXTURES = ("rdma_devices", "kvlane_agent", "dpu", *(f"kvlane_cluster({n})" for n in (2, 3, 4)))
_STOPWATCH = """
import time, pytest

@pytest.mark.parametrize("turn", ["first", "later"])
def test(request, turn):
    begin_s = time.monotonic()
    request.getfixturevalue({name!r}){call}
    print(f"\\nstart {{time.monotonic() - begin_s:.2f}} s {{turn}}")
"""


def prepare(wheel: Path | None, folder: Path) -> dict[str, str]:
    """Install the wheel beside a copy of the project; return variables with an empty cache."""
    shutil.copytree(SAMPLE, folder / "project")
    if wheel is None:
        alone = {
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTEST_PLUGINS": "kvlane_tools.pytest_plugin",
        }
        return alone | {"PYTHONDONTWRITEBYTECODE": ""}
    cache = {"KVLANE_CACHE_DIR": str(folder / "cache"), "PYTHONDONTWRITEBYTECODE": ""}
    return install(wheel, folder / "site") | cache


def run_sample(folder: Path, variables: Mapping[str, str], *options: str) -> str:
    """Run pytest in the prepared project, and return its output."""
    arguments = ["-m", "pytest", f"--basetemp={folder / 'evidence'}", *options]
    done = run_python(arguments, cwd=folder / "project", env=variables)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def _start_times(fixture: str, folder: Path, variables: Mapping[str, str]) -> str:
    """The first start in a process includes the import of kvlane."""
    name, *call = fixture.partition("(")
    (folder / "project" / "watch.py").write_text(_STOPWATCH.format(name=name, call="".join(call)))
    lines = run_sample(folder, variables, "-s", "watch.py").splitlines()
    return ", ".join(line.removeprefix("start ") for line in lines if line.startswith("start "))


@click.command()
@click.argument(
    "wheel", type=click.Path(exists=True, dir_okay=False, path_type=Path), required=False
)
def main(wheel: Path | None) -> None:
    """Print the times of two runs and of each fixture's start, and the project's lines."""
    with tempfile.TemporaryDirectory(prefix="kvlane-sample-") as name:
        variables = prepare(wheel, folder := Path(name))
        for run in "first", "second":
            begin_s = time.monotonic()
            run_sample(folder, variables)
            print(f"{run} run: {time.monotonic() - begin_s:.1f} s")
        for fixture in FIXTURES:
            print(f"{fixture}: {_start_times(fixture, folder, variables)}")
    for path in sorted(SAMPLE.rglob("*")):
        if path.suffix in (".py", ".c", ".yml"):
            count = sum(map(bool, path.read_text().splitlines()))
            print(f"{path.relative_to(SAMPLE)}: {count} lines that are not empty")


if __name__ == "__main__":
    main()
