"""The root that the guest boots from: Debian with systemd, and kvlane as docs/deploy.md says.

The guest installs the platform wheel, because its emulated processor would compile for an hour.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.repository import ROOT

SUITE = "trixie"
PYTHON_VERSION = "3.13"
"""That of the suite. The Makefile builds the wheel with it, because kernels fit one Python."""
PACKAGES = (
    "systemd-sysv",
    "dbus",
    "udev",
    "linux-image-amd64",
    "initramfs-tools",
    "python3",
    "python3-venv",
    "iproute2",
)
DISK = "disk.img"
DISK_BYTES = 8 << 30
"""Sparse: the guest writes a small part of it, and that to a copy that goes with it."""
_GUEST = Path(__file__).with_name("guest")
_NEVER_READY = ("systemd-networkd-wait-online.service", "serial-getty@ttyS0.service")
"""Units for which a guest without a network and a terminal would wait two minutes."""
_DEPLOYED = {
    "agent.yaml": "etc/kvlane/agent.yaml",
    "kvlane-agent.service": "etc/systemd/system/kvlane-agent.service",
    "nvme.conf": "srv/nvme.conf",
}


class BuildError(Exception):
    """The guest cannot be built here; the text says what is missing."""


def cache_folder() -> Path:
    """``XDG_CACHE_HOME``, else ``~/.cache``, and below it a folder of our own."""
    root = os.environ.get("XDG_CACHE_HOME")
    return (Path(root) if root else Path.home() / ".cache") / "kvlane" / "systemd"


def build(cache: Path, wheel: Path | None, work: Path) -> Path:
    """Make the root of the guest below ``work``.

    Debian and kvlane's dependencies come from ``cache`` if they are there.
    """
    root = work / "root"
    root.mkdir()
    _run(["tar", "-xf", str(_debian(cache)), "-C", str(root)])
    _install_kvlane(cache, wheel or _new_wheel(work), root)
    for source, target in _DEPLOYED.items():
        (root / target).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / "deploy" / source, root / target)
    _configure(root)
    return root


def make_disk(root: Path) -> None:
    """Put a root on a disk for a virtual machine, beside it."""
    disk = root.with_name(DISK)
    with disk.open("wb") as file:
        file.truncate(DISK_BYTES)
    _run(["mke2fs", "-q", "-t", "ext4", "-d", str(root), str(disk)])


def _debian(cache: Path) -> Path:
    """An archive of a root with systemd, made once for each set of packages."""
    facts = " ".join((SUITE, *PACKAGES)).encode()
    archive = cache / f"debian-{hashlib.sha256(facts).hexdigest()[:12]}.tar"
    if not archive.exists():
        cache.mkdir(parents=True, exist_ok=True)
        fresh = archive.with_name(f"{os.getpid()}.tar")
        include = f"--include={','.join(PACKAGES)}"
        try:
            _run(["mmdebstrap", "--variant=minbase", include, SUITE, str(fresh)])
            fresh.rename(archive)
        finally:
            fresh.unlink(missing_ok=True)
    return archive


def _new_wheel(work: Path) -> Path:
    _run([sys.executable, str(ROOT / "scripts" / "wheel"), str(work)])
    (wheel,) = work.glob("kvlane-*.whl")
    return wheel


def _install_kvlane(cache: Path, wheel: Path, root: Path) -> None:
    """As docs/deploy.md does it, with packages that this machine has fetched."""
    packages = cache / "packages"
    (packages / wheel.name).unlink(missing_ok=True)  # pip would read the older wheel's needs
    choice = ["--only-binary=:all:", f"--python-version={PYTHON_VERSION}", f"--dest={packages}"]
    _run([sys.executable, "-m", "pip", "download", "-q", *choice, str(wheel)])
    inside = root / "packages"
    shutil.copytree(packages, inside)
    shutil.copy(wheel, inside)
    _run_inside(root, ["python3", "-m", "venv", "/opt/kvlane"])
    pip = ["/opt/kvlane/bin/pip", "install", "-q", "--no-index"]
    _run_inside(root, [*pip, "--find-links=/packages", f"/packages/{wheel.name}"])
    shutil.rmtree(inside)


def _configure(root: Path) -> None:
    """The delivered configuration with files below memory and a policy that learns, and a unit that
    runs the checks when the guest has started."""
    path = root / _DEPLOYED["agent.yaml"]
    text = path.read_text()
    for old, new in (
        ('directories: ""', "directories: /var/lib/kvlane/blocks"),
        ('directory: ""', "directory: /var/lib/kvlane/learnt"),
        ("policy: lru", "policy: reuse"),
    ):
        if text.count(f"  {old}\n") != 1:
            raise BuildError(f"deploy/agent.yaml has no line {old!r}; change tests/systemd with it")
        text = text.replace(f"  {old}\n", f"  {new}\n")
    path.write_text(text)
    units = root / "etc/systemd/system"
    shutil.copy(_GUEST / "kvlane-check.service", units)
    shutil.copy(_GUEST / "check.py", root / "srv/check.py")
    wants = units / "multi-user.target.wants"
    wants.mkdir(exist_ok=True)
    (wants / "kvlane-check.service").symlink_to("../kvlane-check.service")
    for name in _NEVER_READY:
        (units / name).symlink_to(os.devnull)


def _run_inside(root: Path, words: Sequence[str]) -> str:
    """Run a program in the guest's root; the mount of /proc ends with the program."""
    script = 'mount -t proc proc "$0/proc"; exec chroot "$0" env -i PATH=/usr/bin:/bin "$@"'
    return _run(["unshare", "--mount", "sh", "-c", script, str(root), *words])


def _run(command: Sequence[str]) -> str:
    try:
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True
        ).stdout
    except FileNotFoundError:
        raise BuildError(
            f"{command[0]} is missing: apt-get install mmdebstrap qemu-system-x86 e2fsprogs"
        ) from None
    except subprocess.CalledProcessError as error:
        said = (error.stderr or error.stdout).strip()[-1000:]
        raise BuildError(f"{' '.join(command)[:200]}: {said}") from None
