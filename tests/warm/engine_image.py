"""The steps of the engine's image work beside real vLLM, and its pods compile nothing."""

import os
import shlex
import shutil
import subprocess
import sys
import venv
from pathlib import Path

from tests.studies.data_path.first_start import FIRST_BLOCK
from tests.support.repository import ROOT
from tests.warm.numba_releases import vllm_packages

REPORT = """
import numba, kvlane.kernels.jit.linking
print(kvlane.__file__, numba.__file__, len(kvlane.kernels.jit.linking._libraries))
"""


def base_image(root):
    """Make an environment on top of vLLM's packages, and return its variables."""
    venv.create(root / "usr")
    site = root / f"usr/lib/python3.{sys.version_info.minor}/site-packages"
    for path in vllm_packages().iterdir():
        if "kvlane" not in path.name:
            (site / path.name).symlink_to(path)
    variables = {name: value for name, value in os.environ.items() if "NUMBA" not in name}
    return variables | {"PATH": f"{root}/usr/bin:{os.defpath}", "PYTHONPATH": ""}


def build(root, variables):
    """Carry out the instructions, with ``root`` in the place of the image's root."""
    for line in (ROOT / "deploy/Containerfile.engine").read_text().splitlines():
        instruction, _, words = line.replace(" /", f" {root}/").partition(" ")
        if instruction == "RUN":
            subprocess.run(["sh", "-c", words], cwd=root, env=variables, check=True)
        elif instruction == "COPY":
            *sources, target = shlex.split(words)
            for source in sources:
                copy(ROOT / source, Path(target))
        else:
            assert instruction in ("", "#", "ARG", "FROM")


def copy(source, target):
    if source.is_dir():
        shutil.copytree(source, target)
    else:
        target.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)


def test_a_pod_with_a_read_only_home_serves_without_compiling(tmp_path):
    variables = base_image(tmp_path)
    build(tmp_path, variables)
    # A file in the way refuses even root, whom permissions do not stop.
    (tmp_path / "home").touch()
    variables |= {"HOME": str(tmp_path / "home"), "XDG_CACHE_HOME": "", "KVLANE_CACHE_DIR": ""}
    command = [tmp_path / "usr/bin/python", "-c", FIRST_BLOCK + REPORT]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.stderr == ""
    served, ours, numba, translated = done.stdout.split()
    assert (served, translated) == ("served", "0")
    assert Path(ours).resolve().is_relative_to(tmp_path)
    assert Path(numba).resolve().is_relative_to(vllm_packages())
