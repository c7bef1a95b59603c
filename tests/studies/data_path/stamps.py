"""A verbs backend that logs the time of each request and completion to a file.

All processes of a host share one monotonic clock, so the stamps of both ends are comparable.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np

from emulator import backend
from emulator.nic.options import NicOptions
from host_driver.emulated import LaunchedAgent, spawn_program
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.backends import BACKENDS
from kvlane.transport.verbs.calls import VerbCalls
from kvlane.transport.verbs.enums import WcOpcode, WrOpcode
from kvlane.transport.verbs.protocols import Device
from kvlane.transport.verbs.records import new_records
from tests.studies.data_path import _stamp_kernels as kernels
from tests.studies.data_path._stamp_kernels import COMPLETED, LOG, POSTED, STAMP, STAMPED

NAME = "stamped"
LOG_OPTION = "stamps"
"""Path of the log; all other options are those of the emulated NIC."""

options_type = NicOptions
"""The options of ``open_device`` other than ``stamps``."""
CAPACITY = 1 << 16


class StampLog:
    """A file of stamps, created on first use."""

    def __init__(self, path: Path) -> None:
        nbytes = LOG.itemsize + CAPACITY * STAMP.itemsize
        if not path.exists():
            path.write_bytes(bytes(nbytes))
        self._bytes = np.memmap(path, np.uint8, "r+", shape=(nbytes,))
        self._head = self._bytes[: LOG.itemsize].view(LOG)
        self._head["capacity"] = CAPACITY
        self._stamps = self._bytes[LOG.itemsize :].view(STAMP)
        self.address = int(self._bytes.ctypes.data)

    @property
    def stamps(self) -> np.ndarray[Any, Any]:
        """A copy of all stamps, in order."""
        return np.array(self._stamps[: int(self._head["count"][0])])


class Moment(NamedTuple):
    """The start and end time of a call."""

    begin_ns: int
    end_ns: int


def posted(stamps: np.ndarray[Any, Any], opcode: WrOpcode) -> list[Moment]:
    """Return the calls that posted requests with this opcode."""
    return _moments(stamps, POSTED, int(opcode))


def completed(stamps: np.ndarray[Any, Any], opcode: WcOpcode) -> list[Moment]:
    """Return the calls that polled completions with this opcode."""
    return _moments(stamps, COMPLETED, int(opcode))


def _moments(stamps: np.ndarray[Any, Any], kind: int, opcode: int) -> list[Moment]:
    chosen = stamps[(stamps["kind"] == kind) & (stamps["opcode"] == opcode)]
    return list(map(Moment, chosen["begin_ns"].tolist(), chosen["end_ns"].tolist()))


class StampedDevice:
    """A device wrapper that replaces only the table of verbs, to write stamps."""

    def __init__(self, device: Device, log: StampLog) -> None:
        self._device, self._log = device, log
        behind = device.calls
        self._record = new_records(STAMPED, 1)
        record = self._record[0]
        for name in ("context", "progress", "poll_cq", "post_send", "post_recv", "sleep"):
            record[name] = getattr(behind, name)
        record.log = log.address
        self.calls = VerbCalls(
            context=Address(self._record.ctypes.data),
            wanted=behind.wanted,
            progress=kernels.PROGRESS.address,
            poll_cq=kernels.POLL_CQ.address,
            post_send=kernels.POST_SEND.address,
            post_recv=kernels.POST_RECV.address,
            sleep=kernels.SLEEP.address,
            sums_reads=behind.sums_reads,
        )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._device, name)


def open_device(options: Mapping[str, object]) -> Device:
    """Open an emulated NIC that writes stamps to the log named in ``options``."""
    others = {name: value for name, value in options.items() if name != LOG_OPTION}
    log = StampLog(Path(str(options[LOG_OPTION])))
    return cast(Device, StampedDevice(cast(Device, backend.open_device(others)), log))


def open_ports(options: Mapping[str, object], count: int) -> list[Device]:  # noqa: ARG001
    """Open a single port regardless of ``count``, because there is one log."""
    return [open_device(options)]


@contextmanager
def stamped_backend() -> Iterator[None]:
    """Register this module as a verbs backend inside the block."""
    BACKENDS[NAME] = __name__
    try:
        yield
    finally:
        del BACKENDS[NAME]


def start_stamped_agent(
    link: str, log: Path, capacity_blocks: int, block_bytes: int, undo: ExitStack
) -> str:
    """Start an agent process that writes stamps to ``log``; return its control address."""
    settings = {
        "control.listen": "127.0.0.1:0",
        "device.verbs": NAME,
        "device.options": {"link": link, LOG_OPTION: str(log)},
        "store.capacity_bytes": capacity_blocks * block_bytes,
        "store.block_bytes": block_bytes,
    }
    arguments = [f"--set={name}={json.dumps(value)}" for name, value in settings.items()]
    spawn = partial(spawn_program, program=("-P", "-m", "tests.studies.data_path.stamped_process"))
    agent = undo.enter_context(closing(LaunchedAgent(["--ready-json", *arguments], spawn)))
    agent.wait_ready()
    return agent.control
