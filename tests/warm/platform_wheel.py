"""Held: the platform wheel serves blocks without compiling. ``make warm-check`` runs this."""

from __future__ import annotations

import platform
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kvlane.kernels.jit import shipped
from kvlane.kernels.jit.dispatch import SUFFIX
from tests.studies.data_path.first_start import FIRST_BLOCK, install, start
from tests.support.repository import ROOT, run_python
from tests.warm import numba_releases
from tests.warm.sample_project import prepare, run_sample


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("dist")
    subprocess.run([sys.executable, ROOT / "scripts" / "wheel", folder], check=True)
    (built,) = folder.iterdir()
    return built


def test_the_wheel_names_its_platform_and_is_small(wheel: Path) -> None:
    assert wheel.name.endswith(f"-py3-none-linux_{platform.machine()}.whl")
    assert wheel.stat().st_size < 60_000_000


@pytest.mark.parametrize("options", ["", "?link=pcie&policy=reuse&hbm=4MiB&nvme=."])
def test_a_first_start_compiles_nothing_and_says_nothing(
    options: str, wheel: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    program = FIRST_BLOCK.replace("emulated:", f"emulated:{options}")
    assert start(program, install(wheel, tmp_path)).entries == 0
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize("which", ["oldest", "newest", "vllm"])
def test_the_wheel_runs_beside_each_numba(which: str, wheel: Path, tmp_path: Path) -> None:
    ends = {"oldest": f"{shipped.NUMBA_RELEASES[0]}.0", "newest": f"{shipped.NUMBA_RELEASES[-1]}.*"}
    release = ends.get(which) or numba_releases.vllm_release()
    site = tmp_path / "site"
    install(wheel, site)
    for name in ("tests/support", "tests/warm"):
        shutil.copytree(ROOT / name, site / name)
    variables = {"KVLANE_CACHE_DIR": str(tmp_path / "cache"), "PYTHONDONTWRITEBYTECODE": ""}
    search = (site, numba_releases.installed(release))
    done = run_python(["-m", "tests.warm.shipped_uses"], cwd=tmp_path, search=search, env=variables)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1].startswith(release.removesuffix("*"))
    assert not list((tmp_path / "cache").rglob(f"*{SUFFIX}"))


def test_the_sample_project_passes_and_compiles_nothing(wheel: Path, tmp_path: Path) -> None:
    variables = prepare(wheel, tmp_path)
    assert "4 passed" in run_sample(tmp_path, variables)
    assert "4 passed" in run_sample(tmp_path, variables, "-n2")
    cache = Path(variables["KVLANE_CACHE_DIR"])
    assert [*cache.rglob(f"*{SUFFIX}"), *cache.rglob("*.so*")] == []
