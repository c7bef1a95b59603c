"""The image serves blocks with each pod's user, arguments and probes; so does the systemd unit."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import requires
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

from kvlane_tools.bench.data_path.first_start import FIRST_BLOCK
from tests.deployment.tools import DEPLOY, arguments_of, pod_of, tool
from tests.support.repository import ROOT, copy_listed

_HEALTH = "grpc.health.v1.Health/Check"
_SUITE = re.findall(r"^ARG BASE=debian:(\w+)-slim$", (DEPLOY / "Containerfile").read_text(), re.M)[
    0
]
_PYTHON = "3.13"
"""That of the suite."""
_IPC_LOCK = 1 << 14
_LOCKING = {"securityContext": {"capabilities": {"add": ["IPC_LOCK"]}}}
_MLOCK = """
import ctypes
memory = ctypes.create_string_buffer(64 << 20)
print(ctypes.CDLL(None).mlock(memory, ctypes.c_size_t(len(memory))))
"""


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, Any]]:
    """Build without a registry or a daemon; yield the image's files and its settings."""
    work = tmp_path_factory.mktemp("image")
    buildah = "buildah", f"--root={work}/store", f"--runroot={work}/run", "--storage-driver=vfs"
    tool("mmdebstrap", "--variant=minbase", _SUITE, work / "debian.tar")
    _download_requirements(work / "packages")
    base = tool(*buildah, "from", "scratch").strip()
    tool(*buildah, "add", base, work / "debian.tar", "/")
    tool(*buildah, "config", "--env=PIP_NO_INDEX=1", "--env=PIP_FIND_LINKS=/mnt", base)
    tool(*buildah, "commit", base, "base")
    sources = "pyproject.toml README.md LICENSE proto deploy"
    sources += " dpu_agent host_driver emulator kvlane_tools"
    copy_listed(context := work / "context", sources.split())
    options = "--isolation=chroot", "--format=docker", "--pull-never", f"-v={work}/packages:/mnt:ro"

    def built(name: str, argument: str) -> Path:
        file = f"--file={context}/deploy/Containerfile"
        base = "--build-arg=BASE=localhost/base"
        tool(*buildah, "build", *options, base, argument, file, f"--tag={name}", context)
        container = tool(*buildah, "from", "--pull-never", f"localhost/{name}").strip()
        return Path(tool(*buildah, "mount", container).strip())

    # Kernels fit only the Python that has compiled them, so the image's own makes the wheel.
    (wheel,) = built("wheel", "--target=build").glob("wheels/*.whl")
    shutil.copy(wheel, context)
    files = built("kvlane", f"--build-arg=WHEEL={wheel.name}")
    yield files, json.loads(tool(*buildah, "inspect", "kvlane"))["Docker"]["config"]
    shutil.rmtree(work)


def _download_requirements(folder: Path) -> None:
    wanted = ["setuptools"]
    for each in map(Requirement, requires("kvlane") or ()):
        extras = "etcd", "events", "otel", "s3"
        places = ({"extra": extra, "python_version": _PYTHON} for extra in extras)
        if each.marker is None or any(map(each.marker.evaluate, places)):
            wanted.append(f"{each.name}{each.specifier}")
    choice = "--only-binary=:all:", f"--python-version={_PYTHON}", f"--dest={folder}"
    tool(sys.executable, "-m", "pip", "download", *choice, *wanted)


def as_runtime(files: Path, pod: Any) -> list[str]:
    """Return the words that start a program as a container runtime does for a user other than
    root: capabilities only bound it, and it may lock 8 MiB."""
    user = pod["securityContext"]["runAsUser"]
    context = pod["containers"][0]["securityContext"]
    words = ["prlimit", f"--memlock={8 << 20}", "chroot", str(files), "setpriv", "--clear-groups"]
    words += [f"--reuid={user}", f"--regid={user}", "--inh-caps=-all"]
    if not context.get("privileged"):
        added = (f"+{name.lower()}" for name in context["capabilities"].get("add", ()))
        words.append(f"--bounding-set={','.join(['-all', *added])}")
    return words + ["--no-new-privs"] * (context.get("allowPrivilegeEscalation") is False)


@contextmanager
def running(image: tuple[Path, Any], pod: Any, volumes: Path) -> Iterator[tuple[str, ...]]:
    """Run the pod's container on a read-only root; yield the words that enter its network."""
    (files, settings), user = image, pod["securityContext"]["runAsUser"]
    steps = ["ip link set lo up", f"mount --bind -o ro {files} {files}"]
    steps += [f"mount -t proc proc {files}/proc", f"mount --rbind /dev {files}/dev"]
    for mount in pod["containers"][0]["volumeMounts"]:
        source, target = volumes / mount["name"], Path(f"{files}{mount['mountPath']}")
        for folder in source, target:
            folder.mkdir(exist_ok=True)
        os.chown(source, user, user)
        steps.append(f"mount --bind {source} {target}")
    script = "; ".join([*steps, 'exec "$@"'])
    program = pod["containers"][0].get("command", settings["Entrypoint"])
    words = *as_runtime(files, pod), "env", "-i", *settings["Env"], *program, *arguments_of(pod)
    command = ["unshare", "--mount", "--net", "sh", "-ec", script, "-", *words]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as agent:
        try:
            assert any(print(line, end="") or "serving at" in line for line in agent.stderr)
            status = Path(f"/proc/{agent.pid}/status").read_text()
            effective = int(re.findall(r"CapEff:\s*(\w+)", status)[0], 16)
            assert effective == _IPC_LOCK * ("command" in pod["containers"][0])
            yield "nsenter", "--net", f"--target={agent.pid}"
        finally:
            agent.terminate()
        assert agent.wait() == 0


def test_the_image_has_pyverbs_and_no_root(image: tuple[Path, Any]) -> None:
    assert tool("chroot", image[0], "id", "-u", image[1]["User"]) == "4791\n"
    tool("chroot", image[0], "/opt/kvlane/bin/python", "-c", "import pyverbs.device")


def test_the_image_has_a_new_rdma_core_and_no_setuid_file(image: tuple[Path, Any]) -> None:
    release = tool("chroot", image[0], "dpkg-query", "-Wf${Version}", "ibverbs-providers")
    assert int(release.partition(".")[0]) >= 50
    assert not tool("find", image[0], "-type", "f", "-perm", "/6000")


def test_the_image_lifts_the_memlock_limit_only_through_the_command_of_the_chart(
    image: tuple[Path, Any],
) -> None:
    pod, _ = pod_of(_LOCKING)
    *command, _ = pod["containers"][0]["command"]
    start = *as_runtime(image[0], pod), "env", "-i", *image[1]["Env"]
    assert tool(*start, *command, "python", "-c", _MLOCK) == "0\n"
    assert tool(*start, "python", "-c", _MLOCK) == "-1\n"


@pytest.mark.parametrize(
    "values",
    [None, {"stateHostPath": "/mnt"}, {"stateHostPath": "/mnt"} | _LOCKING],
    ids=["static", "chart", "locking"],
)
def test_the_image_serves_as_a_pod(values: Any, image: tuple[Path, Any], tmp_path: Path) -> None:
    pod, text = pod_of(values)
    (tmp_path / "config").mkdir()
    (tmp_path / "config/agent.yaml").write_text(text)
    with running(image, pod, tmp_path) as inside:
        for name in "startupProbe", "readinessProbe", "livenessProbe":
            probe = pod["containers"][0][name]["grpc"]
            address = f"127.0.0.1:{probe.pop('port')}"
            assert '"SERVING"' in tool(
                *inside, "grpcurl", "-plaintext", "-d", json.dumps(probe), address, _HEALTH
            )
        program = FIRST_BLOCK.replace("emulated:", "127.0.0.1:50057")
        assert tool(*inside, sys.executable, "-c", program) == "served\n"
    assert not [*tmp_path.rglob("*.kernel")]
    assert values is None or [*tmp_path.glob("state/segment-*")]


def test_the_unit_under_systemd_in_a_virtual_machine() -> None:
    assert subprocess.call(["make", "systemd", "ARGS="], cwd=ROOT) == 0
