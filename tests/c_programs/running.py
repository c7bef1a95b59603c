"""Runs a row of the table between two device servers, and judges how it ended."""

from __future__ import annotations

import importlib.metadata
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from emulator.cm.rendezvous import has_cm_listener
from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from emulator.nic.profiles import LENIENT
from kvlane_tools.bench.peers.child import PEERS_PYTHON
from kvlane_tools.bench.peers.processes import PEERS_FOLDER, dying_with_us
from kvlane_tools.ports import reserved_port
from tests.c_programs.table import CONDA_PACKAGE, WHEELS, ProgramEnding, ProgramRow
from tests.studies.nic.perftest_keys import key_folder
from tests.support.repository import ROOT

INSTALL = "run scripts/install-c-programs"
LIMIT_S = 100.0
_CONDA = ROOT / ".tools" / CONDA_PACKAGE
_PERFTEST = ROOT / ".tools/perftest"
"""Debian's newest. Without it, the rows use the installed one."""
_POLL_S = 0.02
_SILENCE_S = 0.5
_NO_ACK = "(12) for wr_id"
"""A pingpong prints this after IBV_WC_RETRY_EXC_ERR."""


def version_of(package: str) -> str | None:
    """Return the version of a wheel, a conda or a Debian package; None if it is missing."""
    if package == CONDA_PACKAGE:
        records = _CONDA.glob(f"conda-meta/{package}-[0-9]*.json")
        return next((path.name.split("-")[-2] for path in records), None)
    if package == "perftest" and (newest := _PERFTEST / "version").exists():
        return newest.read_text().strip()
    if package in WHEELS:
        folders = [str(path) for path in PEERS_FOLDER.glob("lib/*/site-packages")]
        found = importlib.metadata.distributions(name=package, path=folders)
        return next((wheel.version for wheel in found), None)
    if not shutil.which("dpkg-query"):
        return None
    query = ["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", package]
    status, _, version = subprocess.run(query, capture_output=True, text=True).stdout.partition(" ")
    return version if status == "installed" else None


@dataclass(frozen=True)
class ProgramRun:
    """The result of a row in one direction. The counts are the sums of both NICs."""

    ending: ProgramEnding
    seconds: float
    received_bytes: int
    dropped_packets: int
    output: str


class _ProgramEnd:
    """A running program, and the counters of its NIC since its start."""

    def __init__(self, undo: ExitStack, devices: DeviceServer, command: str, port: int) -> None:
        self.devices = devices
        self._before = [port.nic.counters() for port in devices.ports]
        self._log = undo.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        places = {"port": port, "wheel_python": PEERS_PYTHON, "conda": _CONDA}
        places["keys"] = undo.enter_context(key_folder())
        words = [word.format(**places) for word in command.split()]
        path = f"{_PERFTEST / 'commands'}:{os.environ['PATH']}"
        self.process = subprocess.Popen(
            dying_with_us(["env", *words]),
            env=devices.environment({"PATH": path, "PYTHONDONTWRITEBYTECODE": "1"}),
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=self._log,
            stderr=self._log,
        )
        undo.callback(self.process.wait)
        undo.callback(self.process.kill)

    def count(self, *names: str) -> int:
        now = [port.nic.counters() for port in self.devices.ports]
        pairs = list(zip(now, self._before, strict=True))
        return sum(new.get(name, 0) - old.get(name, 0) for new, old in pairs for name in names)

    def findings(self) -> list[dict[str, Any]]:
        return self.devices.findings.as_mapping()["findings"]

    def output(self) -> str:
        return os.pread(self._log.fileno(), 1 << 20, 0).decode(errors="replace")

    def describe(self) -> str:
        status = f"exit code {self.process.poll()}, {self.count('rx_bytes')} bytes received"
        return f"{self.process.args!r}: {status}, findings {self.findings()}\n{self.output()}"


def _dropped(ends: list[_ProgramEnd]) -> int:
    return sum(end.count("link_dropped_sending", "link_dropped_receiving") for end in ends)


def _listens(row: ProgramRow, port: int) -> bool:
    """Look the listener up, because a server would take a probe for its client."""
    if row.uses_cm:
        return has_cm_listener(port)
    sockets = "".join(path.read_text() for path in Path("/proc/net").glob("tcp*"))
    return bool(re.search(rf":{port:04X} 0+:0000 0A ", sockets))


def _wait(row: ProgramRow, ends: list[_ProgramEnd], deadline: float) -> ProgramEnding:
    frames, last_frame_at = 0, time.monotonic()
    while None in (codes := [end.process.poll() for end in ends]):
        now = time.monotonic()
        if now > deadline or any(
            end.process.poll() and _NO_ACK not in end.output() for end in ends
        ):
            return ProgramEnding.FAILS
        if ProgramEnding.STALLS in row.expected and set(codes) == {None}:
            if frames != (frames := sum(end.count("tx_frames") for end in ends)):
                last_frame_at = now
            elif _dropped(ends) and now - last_frame_at > _SILENCE_S:
                return ProgramEnding.STALLS
        time.sleep(_POLL_S)
    return _judge(row, ends)


def _judge(row: ProgramRow, ends: list[_ProgramEnd]) -> ProgramEnding:
    """Judge programs that have exited. Their payload must have passed the NICs."""
    server, client = ends[0], ends[-1]
    well = [end for end in ends if end.process.returncode == 0]
    if (
        not well
        or not re.search(row.prints, well[-1].output())
        or server.count("rx_bytes") < row.to_server_bytes
        or client.count("rx_bytes") < row.to_client_bytes
        or (row.faults and server is not client and not _dropped(ends))
        or client.devices.use().never_injected
        or any(_is_blamed(row, each["kind"]) for end in ends for each in end.findings())
    ):
        return ProgramEnding.FAILS
    if well == ends:
        return ProgramEnding.WELL
    # One end of a pingpong exits well only after all messages have arrived at both ends.
    lacks_ack = any(_NO_ACK in end.output() for end in ends)
    return ProgramEnding.LAST_ACK_LOST if lacks_ack else ProgramEnding.FAILS


def _is_blamed(row: ProgramRow, kind: str) -> bool:
    has_faults = row.faults or row.failure
    is_expected = kind == row.mistake or (has_faults and kind == "no_answer")
    return not is_expected and (row.like != LENIENT or row.sanitizes)


def _run(row: ProgramRow, of_server: DeviceServer, of_client: DeviceServer) -> ProgramRun:
    start = time.monotonic()
    deadline = start + LIMIT_S
    ends = []
    with reserved_port() as port, ExitStack() as undo:
        if row.server is not None:
            ends.append(server := _ProgramEnd(undo, of_server, f"{row.command} {row.server}", port))
            while not _listens(row, port):
                if server.process.poll() is not None or time.monotonic() > deadline:
                    return _result(ProgramEnding.FAILS, start, ends)
                time.sleep(_POLL_S)
        ends.append(_ProgramEnd(undo, of_client, f"{row.command} {row.client}", port))
        return _result(_wait(row, ends, deadline), start, ends)


def _result(ending: ProgramEnding, start: float, ends: list[_ProgramEnd]) -> ProgramRun:
    received_bytes = sum(end.count("rx_bytes") for end in ends)
    output = "\n".join(end.describe() for end in ends)
    return ProgramRun(ending, time.monotonic() - start, received_bytes, _dropped(ends), output)


def both_directions(row: ProgramRow) -> Iterator[ProgramRun]:
    """Run the client on device A, then on device B. A's link has the faults, both ways."""
    config = FabricConfig(like=row.like, link_layer=row.link_layer, sanitize=row.sanitizes)
    config = replace(config, key_import=row.key_import)
    if row.failure:
        config = replace(config, devices=2)
        for seed in 1, 2:
            failing = replace(config, faults=f"kvlane0/{row.failure}", seed=seed)
            with DeviceServer(config) as sound, DeviceServer(failing) as client:
                yield _run(row, sound, client)
        return
    with (
        DeviceServer(replace(config, faults=row.faults, seed=1)) as a,
        DeviceServer(replace(config, seed=2)) as b,
    ):
        yield _run(row, b, a)
        yield _run(row, a, b)
