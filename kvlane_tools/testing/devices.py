"""The fixture ``rdma_devices``."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from ipaddress import IPv6Address
from pathlib import Path
from typing import Any

from emulator.devices.config import FabricConfig
from emulator.ibverbs.port import ProgramPort
from emulator.ibverbs.server import DeviceServer, kernel_sets
from emulator.injection.plan import Plan, parse_plan
from emulator.link.faults import FaultLink, FaultPlan
from emulator.link.pcap import PcapLink, bounded_target
from emulator.wire.frames import Link
from host_driver.emulated import compile_ahead
from kvlane.base.settings.config import load_mapping
from kvlane.kernels.jit.folder import child_environment
from kvlane_tools.testing.programs import TIMEOUT_S, StartedProgram, as_text
from kvlane_tools.testing.workspace import CAPTURE_PACKETS, FixtureWorkspace, require_count


class DeviceUnderTest:
    """One device, whose faults and capture can change while programs use it."""

    def __init__(self, port: ProgramPort, workspace: FixtureWorkspace) -> None:
        self.name = port.device.name
        self.gid = str(IPv6Address(port.gids[0]))
        self.capture: Path | None = None
        """The file of the latest capture, which is readable while it grows."""
        self._port, self._workspace = port, workspace
        self._below: Link = port.nic.link
        self._pcap: PcapLink | None = None
        self._lock = threading.Lock()
        workspace.undo.callback(self.stop_capture)
        workspace.logs.append(self._describe)

    def counters(self) -> dict[str, int]:
        """Return the counters of the NIC and its link."""
        return self._port.nic.counters()

    def set_faults(self, faults: str) -> None:
        """Replace the faults of packets and the pending ones of the device, as in ``--faults``."""
        self.use_plan(parse_plan(faults, self.name, [self.name]))

    def use_plan(self, faults: Plan) -> None:
        """Do as ``set_faults``, with a plan that has been read."""
        plan, of_device = faults
        self._port.faults.use(of_device)
        with self._lock:
            if isinstance(self._below, FaultLink):
                self._below.use_plan(plan)
            elif plan != FaultPlan():
                seed = self._port.config.seed
                rng = random.Random(seed + self._port.device.index if seed else None)
                self._below = FaultLink(self._below, plan, rng)
                if self._pcap is not None:
                    self._pcap.move_onto(self._below)
                else:
                    self._port.use_link(self._below)

    @property
    def injected(self) -> list[str]:
        """The device faults that have happened so far."""
        return list(self._port.faults.happened)

    def start_capture(self, packets: int = CAPTURE_PACKETS) -> Path:
        """Capture the next ``packets`` into a new file, and return its path."""
        require_count("packets", packets, 1)
        self.capture = path = self._workspace.new_path(f"{self.name}.pcapng")
        with self._lock:
            pcap = PcapLink(self._below, bounded_target(path, packets), time.monotonic_ns)
            # The NIC's thread cannot replace a link from inside that link.
            pcap.on_full = threading.Thread(target=self._end, args=(pcap,), daemon=True).start
            self._switch_to(pcap)
        return path

    def stop_capture(self) -> None:
        """End the capture, so that the link is fast again."""
        if pcap := self._pcap:
            self._end(pcap)

    def _end(self, pcap: PcapLink) -> None:
        with self._lock:
            if self._pcap is pcap:
                self._switch_to(None)

    def _switch_to(self, pcap: PcapLink | None) -> None:
        self._port.use_link(pcap or self._below)
        before, self._pcap = self._pcap, pcap
        if before is not None:
            before.end_capture()

    def _describe(self) -> dict[str, str]:
        counts = (f"{name}={count}" for name, count in self.counters().items() if count)
        return {f"counters of {self.name}": " ".join(counts)}


class RdmaDevices:
    """A sequence of devices, and programs on them. ``options`` are those of ``FabricConfig``."""

    def __init__(
        self, workspace: FixtureWorkspace, capture_packets: int = CAPTURE_PACKETS, **options: object
    ) -> None:
        require_count("capture_packets", capture_packets)
        config = load_mapping(FabricConfig, {"devices": 2, "seed": 1, **options}, "rdma_devices")
        # The server would compile too, but on an import path where the project may hide us.
        compile_ahead(None, kernel_sets(config))
        self._workspace = workspace
        self.server = workspace.undo.enter_context(DeviceServer(replace(config, faults="")))
        self._devices = [DeviceUnderTest(port, workspace) for port in self.server.ports]
        workspace.logs.append(self._describe)
        base = child_environment()
        self.variables = dict(self.server.environment(base).items() - base.items())
        """The environment variables that give a program these devices."""
        self.set_faults(config.faults)
        if capture_packets:
            for device in self:
                device.start_capture(capture_packets)

    def __len__(self) -> int:
        return len(self._devices)

    def __iter__(self) -> Iterator[DeviceUnderTest]:
        return iter(self._devices)

    def __getitem__(self, index: int) -> DeviceUnderTest:
        return self._devices[index]

    def findings(self) -> list[dict[str, Any]]:
        """Return each kind of finding so far. Those that a test has fetched do not fail it."""
        self.server.findings.take_unseen()
        found: list[dict[str, Any]] = self.server.findings.as_mapping()["findings"]
        return found

    def _describe(self) -> dict[str, str]:
        for port in self.server.ports:
            port.explain_waits()
        findings = self.server.findings
        lines = [*findings.texts(), *findings.texts(of_waits=True)]
        lines += self.server.watch.hints() + findings.summary()
        return {"findings of the devices": "\n".join(lines)} if lines else {}

    def set_faults(self, faults: str) -> None:
        """Set the faults of all devices; a packet between two of them meets the faults twice."""
        plans = [self.server.config.plan_of(device.name, faults) for device in self]
        for device, plan in zip(self, plans, strict=True):
            device.use_plan(plan)

    def free_port(self) -> int:
        """Return a free TCP port, which no parallel test gets from this method."""
        return self._workspace.free_port()

    def start(
        self, *command: object, env: Mapping[str, object] | None = None, **popen: Any
    ) -> StartedProgram:
        """Start a program that is killed at the end of the test; ``env`` adds variables."""
        added = {name: as_text(value) for name, value in (env or {}).items()}
        environment = self.server.environment(child_environment() | added)
        return StartedProgram(self._workspace, command, env=environment, **popen)

    def run(
        self, *command: object, timeout_s: float = TIMEOUT_S, check: bool = True, **popen: Any
    ) -> StartedProgram:
        """Run a program to its end, or kill it at the timeout."""
        __tracebackhide__ = True
        program = self.start(*command, **popen)
        try:
            return program.wait(timeout_s, check=check)
        finally:
            program.kill()
