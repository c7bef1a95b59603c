"""Other releases of numba, each in a folder that goes before this environment's packages."""

import functools
import subprocess
import sys
import tempfile
from importlib.metadata import distributions
from pathlib import Path

from tests.support.repository import ROOT


@functools.cache
def vllm_packages():
    """The folder of vLLM's packages, which are installed if need be."""
    subprocess.run([sys.executable, ROOT / "scripts/engines", "vllm", "--install"], check=True)
    (site,) = ROOT.glob(".engines/vllm/lib/python*/site-packages")
    return site.resolve()


def vllm_release():
    (numba,) = distributions(name="numba", path=[str(vllm_packages())])
    return numba.version


def installed(release):
    """The folder with a release, such as 0.63.0 or 0.68.*, its llvmlite and its numpy."""
    name = f"numba-{release.removesuffix('.*')}-{sys.implementation.cache_tag}"
    folder = ROOT / ".tools" / name
    if not folder.exists():
        folder.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder.parent) as work:
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile"]
            subprocess.run([*pip, f"--target={work}/site", f"numba=={release}"], check=True)
            Path(work, "site").rename(folder)
    return folder
