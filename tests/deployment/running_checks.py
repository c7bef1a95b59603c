"""The image serves blocks with each pod's user, arguments and probes; so does the systemd unit."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvlane_tools.bench.first_start import FIRST_BLOCK
from tests.deployment.tools import arguments_of, pod_of, tool
from tests.support.repository import ROOT, copy_listed
from tests.systemd.root import SUITE

_HEALTH = "grpc.health.v1.Health/Check"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    built = tool(sys.executable, ROOT / "scripts/wheel", tmp_path_factory.mktemp("dist"))
    return Path(built.splitlines()[-1])


@pytest.fixture(scope="module")
def image(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, Any]]:
    """Build without a registry or a daemon; yield the image's files and its settings."""
    work = tmp_path_factory.mktemp("image")
    buildah = "buildah", f"--root={work}/store", f"--runroot={work}/run", "--storage-driver=vfs"
    tool("mmdebstrap", "--variant=minbase", SUITE, work / "debian.tar")
    wanted = f"{wheel}[etcd,events,otel,parity,s3]"
    tool(sys.executable, "-m", "pip", "download", f"--dest={work}/packages", wanted)
    base = tool(*buildah, "from", "scratch").strip()
    tool(*buildah, "add", base, work / "debian.tar", "/")
    tool(*buildah, "config", "--env=PIP_NO_INDEX=1", "--env=PIP_FIND_LINKS=/mnt", base)
    tool(*buildah, "commit", base, "base")
    sources = "pyproject.toml README.md LICENSE proto deploy"
    sources += " dpu_agent host_driver emulator kvlane_tools"
    copy_listed(context := work / "context", sources.split())
    shutil.copy(wheel, context)
    options = "--isolation=chroot", "--format=docker", "--pull-never", f"-v={work}/packages:/mnt:ro"
    arguments = "--build-arg=BASE=localhost/base", f"--build-arg=WHEEL={wheel.name}"
    tool(
        *buildah,
        "build",
        *options,
        *arguments,
        "-f",
        context / "deploy/Containerfile",
        "-t",
        "kvlane",
        context,
    )
    files = tool(
        *buildah, "mount", tool(*buildah, "from", "--pull-never", "localhost/kvlane").strip()
    )
    yield Path(files.strip()), json.loads(tool(*buildah, "inspect", "kvlane"))["Docker"]["config"]
    shutil.rmtree(work)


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
    script = "; ".join([*steps, f'exec chroot --userspec={user}:{user} {files} env -i "$@"'])
    words = *settings["Env"], *settings["Entrypoint"], *arguments_of(pod)
    command = ["unshare", "--mount", "--net", "sh", "-ec", script, "-", *words]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as agent:
        try:
            assert any(print(line, end="") or "serving at" in line for line in agent.stderr)
            yield "nsenter", "--net", f"--target={agent.pid}"
        finally:
            agent.terminate()
        assert agent.wait() == 0


def test_the_image_has_pyverbs_and_no_root(image: tuple[Path, Any]) -> None:
    assert tool("chroot", image[0], "id", "-u", image[1]["User"]) == "4791\n"
    tool("chroot", image[0], "/opt/kvlane/bin/python", "-c", "import pyverbs.device")


@pytest.mark.parametrize("values", [None, {"stateHostPath": "/mnt"}], ids=["static", "chart"])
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


def test_the_unit_under_systemd_in_a_virtual_machine(wheel: Path) -> None:
    assert (
        subprocess.call([sys.executable, "-m", "tests.systemd", f"--wheel={wheel}"], cwd=ROOT) == 0
    )
