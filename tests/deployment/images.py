"""Builds the images that the nodes of ``scripts/kubernetes`` run, without a registry or a daemon.

``python -m tests.deployment.images`` builds ours, and once that of the last release. With
``--mounts`` it prints the folders that a stand-in needs.
"""

from __future__ import annotations

import io
import json
import os
import platform
import re
import sys
import tarfile
import tempfile
from hashlib import sha256
from importlib.metadata import requires
from pathlib import Path

from packaging.requirements import Requirement

from kvlane.base.system.release import installed_release
from tests.deployment.tools import DEPLOY, tool
from tests.support.repository import ROOT, copy_listed

REPOSITORY, OLD = "localhost/kvlane", "150e022"
FOLDER = ROOT / ".tools/images"
OURS, OLD_IMAGE, OLD_SOURCES = FOLDER / "kvlane.tar", FOLDER / f"{OLD}.tar", FOLDER / OLD
_STAND_IN_MOUNTS = sorted({"/usr", str(ROOT), os.path.realpath(sys.prefix), sys.base_prefix})
_SUITE = re.findall(r"^ARG BASE=debian:(\w+)-", (DEPLOY / "Containerfile").read_text(), re.M)[0]
_PYTHON = "3.13"
"""That of the suite."""
_SOURCES = "pyproject.toml README.md LICENSE proto deploy dpu_agent host_driver emulator"
_SOURCES += " kvlane_tools"


class Builder:
    """A store of buildah with Debian, whose pip takes packages from a folder."""

    def __init__(self, work: Path) -> None:
        self._buildah = "buildah", f"--root={work}/store", f"--runroot={work}/run"
        self._packages = work / "packages"
        tool("mmdebstrap", "--variant=minbase", _SUITE, work / "debian.tar")
        _download_requirements(self._packages)
        base = tool(*self._buildah, "from", "scratch").strip()
        tool(*self._buildah, "add", base, work / "debian.tar", "/")
        tool(*self._buildah, "config", "--env=PIP_NO_INDEX=1", "--env=PIP_FIND_LINKS=/mnt", base)
        tool(*self._buildah, "commit", base, "base")

    def build(self, sources: Path, tag: str, archive: Path) -> None:
        """Follow the sources' own Containerfile, and save the image."""
        name = f"{REPOSITORY}:{tag}"
        options = ["--isolation=chroot", "--format=docker", "--pull-never", "--layers"]
        options += [f"-v={self._packages}:/mnt:ro", "--build-arg=BASE=localhost/base"]
        options += [f"--file={sources}/deploy/Containerfile", f"--tag={name}"]
        tool(*self._buildah, "build", *options, sources)
        (fresh := archive.with_suffix(".new")).unlink(missing_ok=True)
        tool(*self._buildah, "push", name, f"docker-archive:{fresh}:{name}")
        fresh.replace(archive)


def _download_requirements(folder: Path) -> None:
    wanted = ["setuptools"]
    for each in map(Requirement, requires("kvlane") or ()):
        extras = "etcd", "events", "otel", "s3"
        places = ({"extra": extra, "python_version": _PYTHON} for extra in extras)
        if each.marker is None or any(map(each.marker.evaluate, places)):
            wanted.append(f"{each.name}{each.specifier}")
    choice = "--only-binary=:all:", f"--python-version={_PYTHON}", f"--dest={folder}"
    tool(sys.executable, "-m", "pip", "download", *choice, *wanted)


def write_stand_in(archive: Path, kernels: Path) -> None:
    """Write an image with our user and entry point, which runs the clone's code from mounts."""
    layer = io.BytesIO()

    def for_all(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        return entry.replace(mode=0o755, uid=0, gid=0, deep=False)

    with tarfile.open(fileobj=layer, mode="w") as files:
        files.add(kernels, f"opt/kernels/{kernels.name}", filter=for_all)
        for name in "bin", "lib", "lib64":
            files.add(f"/{name}")  # links into /usr
    variables = [f"PATH={sys.prefix}/bin:/usr/bin", "KVLANE_CACHE_DIR=/opt/kernels"]
    variables += [f"{name}={value}" for name, value in os.environ.items() if "NUMBA_CPU" in name]
    about = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": {"User": "4791", "Entrypoint": ["kvlane"], "Env": variables},
        "rootfs": {
            "type": "layers",
            "diff_ids": [f"sha256:{sha256(layer.getvalue()).hexdigest()}"],
        },
    }
    tags = [f"{REPOSITORY}:{installed_release()}"]
    manifest = [{"Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar"]}]
    parts = {"config.json": json.dumps(about).encode(), "layer.tar": layer.getvalue()}
    with tarfile.open(archive, "w") as files:
        for name, data in (parts | {"manifest.json": json.dumps(manifest).encode()}).items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            files.addfile(entry, io.BytesIO(data))


def main() -> None:
    FOLDER.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as work:
        builder = Builder(Path(work))
        copy_listed(sources := Path(work, "sources"), _SOURCES.split())
        builder.build(sources, installed_release(), OURS)
        if not OLD_IMAGE.exists():
            OLD_SOURCES.mkdir(exist_ok=True)
            tool("sh", "-c", 'git -C "$0" archive "$1" | tar -xC "$2"', ROOT, OLD, OLD_SOURCES)
            builder.build(OLD_SOURCES, OLD, OLD_IMAGE)


if __name__ == "__main__":
    if sys.argv[1:] == ["--mounts"]:
        print(":".join(_STAND_IN_MOUNTS))
    else:
        main()
