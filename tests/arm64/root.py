"""An arm64 Debian with the Arm wheel. Its Python runs under qemu-user, without binfmt_misc."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

from tests.support.repository import ROOT
from tests.systemd.root import PYTHON_VERSION, SUITE

DEBIAN = ROOT / ".tools" / f"arm64-{SUITE}"
QEMU = ("qemu-aarch64-static", "-L", str(DEBIAN))
_PACKAGES = "base-files,python3,libstdc++6,libgcrypt20,ibverbs-utils"
_LIKE_OURS = "numba llvmlite numpy deflate pytest pytest-asyncio hypothesis ml-dtypes"
_PLATFORMS = ["linux", "manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, 42))]


def build_wheel(folder: Path, architecture: str) -> Path:
    command = [sys.executable, ROOT / "scripts/wheel", f"--arch={architecture}", folder]
    return Path(subprocess.check_output(command, text=True).splitlines()[-1])


def install(wheel: Path, venv: Path) -> Path:
    """Make a virtual environment with the wheel, and return its Python."""
    if not DEBIAN.exists():
        shutil.rmtree(fresh := DEBIAN.with_suffix(".new"), ignore_errors=True)
        options = "--quiet", "--variant=extract", "--arch=arm64", f"--include={_PACKAGES}"
        subprocess.run(["mmdebstrap", *options, SUITE, fresh], check=True)
        fresh.rename(DEBIAN)
    library = f"lib/python{PYTHON_VERSION}"
    pip = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "-qq",
        "--no-warn-conflicts",
        "--only-binary=:all:",
    ]
    pip += [f"--platform={name}_aarch64" for name in _PLATFORMS]
    pinned = [f"{name}=={version(name)}" for name in _LIKE_OURS.split()]
    subprocess.run([*pip, f"--target={venv / library}/site-packages", wheel, *pinned], check=True)
    subprocess.run([sys.executable, "-m", "compileall", "-qq", DEBIAN / "usr" / library])
    (venv / "pyvenv.cfg").write_text(
        f"home = {DEBIAN}/usr/bin\ninclude-system-site-packages = false\n"
    )
    (venv / "bin").mkdir()
    # With -0 this script is sys.executable, so child processes run under qemu too.
    python, real = venv / "bin/python", shlex.quote(f"{DEBIAN}/usr/bin/python3")
    python.write_text(f'#!/bin/sh\nexec {shlex.join(QEMU)} -0 "$0" {real} "$@"\n')
    python.chmod(0o755)
    return python
