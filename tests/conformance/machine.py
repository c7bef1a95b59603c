"""Replacements of the system tools that the upstream tests use to inspect a device.

The tests run `rdma link show -j` and `ip -j addr show IFNAME` to find a device's interface and
address, and `cat` on a sysfs file for its P_Key. Linux does not know emulated devices, so programs
with these names come first on PATH, answer those queries, and pass others to the real tools.
`kvlane run` brings its own `rdma` and sysfs, which the tests then judge too.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from tests.support.rdma import pyverbs_build

PORT = 1
DEFAULT_PKEY = 0xFFFF
"""The P_Key at index 0, unless a subnet manager changes it (IBA 10.9.1.2)."""

PROBE_TIMEOUT_S = 120
SYSFS = "/sys/class/infiniband"


class ProbeError(Exception):
    """A subject could not even list its devices."""


@dataclass(frozen=True)
class Device:
    """An emulated device as a program sees it."""

    name: str
    ip_address: str

    @property
    def interface(self) -> str:
        """The name of its network interface."""
        return f"{self.name}-net"


def probe(launcher: Sequence[str], environment: Mapping[str, str]) -> list[Device]:
    """The devices that a program started by ``launcher`` finds."""
    script = Path(__file__).with_name("probe.py")
    done = subprocess.run(
        [*launcher, str(script)],
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=PROBE_TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise ProbeError(f"the devices were not listed:\n{done.stderr.strip()[-2000:]}")
    return [Device(**entry) for entry in json.loads(done.stdout)]


def make_programs(folder: Path, devices: Sequence[Device]) -> Path:
    """Write `rdma`, `ip` and `cat` that know ``devices``; the folder to put on PATH."""
    programs, facts = folder / "bin", folder / "facts"
    programs.mkdir()
    facts.mkdir()
    (facts / "link").write_text(json.dumps([_link(device) for device in devices]))
    for number, device in enumerate(devices):
        (facts / device.interface).write_text(json.dumps([_address(number, device)]))
        pkeys = facts / "sysfs" / device.name / "ports" / str(PORT) / "pkeys"
        pkeys.mkdir(parents=True)
        (pkeys / "0").write_text(f"{DEFAULT_PKEY:#06x}\n")
    cat, known = shlex.quote(shutil.which("cat") or "cat"), shlex.quote(str(facts))
    _program(programs, "rdma", "link show -j", f"exec {cat} {known}/link")
    for device in devices:
        name = device.interface
        _program(programs, "ip", f"-j addr show {name}", f"exec {cat} {known}/{name}")
    _program(programs, "cat", f"{SYSFS}/*", f'exec {cat} {known}/sysfs"${{1#{SYSFS}}}"')
    for program in programs.iterdir():
        _end_program(program)
    return programs


def make_ip(folder: Path, devices: Sequence[Device]) -> Path:
    """Write an `ip` that gives every interface the loopback address; the folder to put on PATH.

    Under `kvlane run` a device names an interface of the machine, whose addresses may be any.
    """
    programs = folder / "bin"
    programs.mkdir()
    answer = json.dumps([_address(0, replace(devices[0], ip_address="127.0.0.1"))])
    _program(programs, "ip", "-j addr show *", f"echo {shlex.quote(answer)}; exit")
    _end_program(programs / "ip")
    return programs


def environment(root: Path, runtime: Path, programs: Path | None = None) -> dict[str, str]:
    """The environment of a child: our packages, and ``programs`` before those of the machine.

    Listeners of connection management meet in ``runtime``, so that another run on the machine,
    whose tests listen at the same port, is not in the way.
    """
    path = os.environ.get("PATH", os.defpath)
    return {
        **os.environ,
        "XDG_RUNTIME_DIR": str(runtime),
        "PATH": path if programs is None else f"{programs}{os.pathsep}{path}",
        "PYTHONPATH": os.pathsep.join([str(root), str(root / "proto")]),
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTHONUNBUFFERED": "1",
    }


def drop_in(options: Sequence[str] = ()) -> tuple[str, ...]:
    """The command that runs a program on emulated devices."""
    return (sys.executable, "-m", "emulator.pyverbs", *options)


def real_pyverbs(options: Sequence[str] = ()) -> tuple[str, ...]:
    """The command that runs a program with rdma-core's pyverbs under `kvlane run`.

    Builds that pyverbs if it is missing, or raises PyverbsBuildError.
    """
    pyverbs_build.build(with_vendors=True)
    program = ("env", f"PYTHONPATH={pyverbs_build.PACKAGE.parent}", sys.executable)
    return (sys.executable, "-m", "host_driver.cli.main", "run", *options, *program)


def _link(device: Device) -> dict[str, object]:
    return {
        "ifname": device.name,
        "port": PORT,
        "state": "ACTIVE",
        "physical_state": "LINK_UP",
        "netdev": device.interface,
    }


def _address(number: int, device: Device) -> dict[str, object]:
    # Only tests with raw packets look at the MAC address.
    return {
        "ifname": device.interface,
        "address": f"02:00:00:00:00:{number + 1:02x}",
        "addr_info": [{"family": "inet", "local": device.ip_address}],
    }


def _program(folder: Path, name: str, arguments: str, answer: str) -> None:
    """Add to the shell program ``name`` what it answers to ``arguments``."""
    pattern = arguments.replace(" ", r"\ ")
    path = folder / name
    start = path.read_text() if path.exists() else '#!/bin/sh\ncase "$*" in\n'
    path.write_text(f"{start}{pattern}) {answer} ;;\n")


def _end_program(path: Path) -> None:
    real = shutil.which(path.name)
    miss = f'exec {shlex.quote(real)} "$@"' if real else f'echo "{path.name}: $*?" >&2; exit 1'
    path.write_text(f"{path.read_text()}esac\n{miss}\n")
    path.chmod(0o755)
