"""Held: a project may have packages that are called like kvlane's."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from host_driver.namesakes import without_namesakes
from tests.support.programs import environment, output_of
from tests.support.repository import SOURCE_ROOTS

PROGRAM = """
import sys
{first}
import host_driver
with host_driver.connect_sync("emulated:?capacity=16MiB") as dpu:
    print(dpu.match([bytes(32)]))
import kvlane.their_module, emulator.their_module, host_driver.their_module
print(kvlane.their_module.NAME, emulator.their_module.NAME, host_driver.their_module.NAME)
"""


@pytest.mark.slow
@pytest.mark.parametrize("first", ["", "import emulator, kvlane"], ids=["ours first", "theirs"])
@pytest.mark.parametrize("is_package", [False, True])
def test_both_work_in_one_program(first: str, is_package: bool, tmp_path: Path) -> None:
    for name in ("kvlane", "emulator", "host_driver", "dpu_agent"):
        folder = tmp_path / name
        folder.mkdir()
        (folder / "their_module.py").write_text(f"NAME = 'their {name}'\n")
        if is_package and name != "host_driver":  # who imports that means one or the other
            (folder / "__init__.py").write_text("")
    path = ":".join(map(str, (tmp_path, *SOURCE_ROOTS)))
    said = output_of(PROGRAM.format(first=first), env=environment() | {"PYTHONPATH": path})
    assert said == "0\ntheir kvlane their emulator their host_driver\n"


@pytest.mark.slow
def test_a_module_that_hides_one_of_ours_is_named(tmp_path: Path) -> None:
    (tmp_path / "emulator").mkdir()
    (tmp_path / "emulator" / "link.py").write_text("")
    path = ":".join(map(str, (tmp_path, *SOURCE_ROOTS)))
    said = output_of(
        "import warnings\n"
        "with warnings.catch_warnings(record=True) as told:\n"
        "    warnings.simplefilter('always')\n"
        "    import host_driver\n"
        "print(*(warning.message for warning in told))",
        env=environment() | {"PYTHONPATH": path},
    )
    assert "link.py hides kvlane's module emulator.link; rename it" in said


@pytest.mark.slow
@pytest.mark.parametrize("name", ["emulator", "kvlane"])
def test_a_script_with_the_name_of_a_package_runs_once(name: str, tmp_path: Path) -> None:
    script = tmp_path / f"{name}.py"
    script.write_text("print('run')\nimport host_driver, kvlane_tools.owner\n")
    said = subprocess.check_output([sys.executable, script], env=environment(), text=True)
    assert said == "run\n"


@pytest.mark.slow
def test_a_namesake_with_a_common_module_is_no_copy_of_ours(tmp_path: Path) -> None:
    (tmp_path / "emulator").mkdir()
    for name in ("__init__.py", "backend.py"):
        (tmp_path / "emulator" / name).touch()
    said = output_of("import host_driver", cwd=tmp_path, stderr=subprocess.STDOUT)
    assert "backend.py hides kvlane's module emulator.backend" in said


def test_an_entry_of_the_path_that_cannot_be_searched_is_passed_over() -> None:
    too_long = "x" * 300
    assert list(without_namesakes([too_long])) == [too_long]
