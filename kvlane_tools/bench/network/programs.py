"""Agents and hosts as processes on the lab's machines."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from host_driver.config import EMULATED_START_TIMEOUT_MS
from host_driver.emulated import LaunchedAgent, agent_environment, spawn_program
from kvlane.base.system.interpreter import module_arguments
from kvlane_tools.bench.network.lab import UNPRIVILEGED, LabMachine, inside
from kvlane_tools.bench.peers.child import Child

AGENT_PORT = 50057
_KVLANE = module_arguments("kvlane_tools.command_line.main")
_DRIVER = "kvlane_tools.bench.peers.children.driver_child"


def launch_agent(
    machine: LabMachine, command: str, *options: str, prefix: Sequence[str] = UNPRIVILEGED
) -> LaunchedAgent:
    """Start the command "agent" or "emulate", without waiting for it."""
    spawn = partial(spawn_program, program=(*_KVLANE, command), prefix=prefix)
    with inside(machine.path):
        return LaunchedAgent(["--ready-json", *options], spawn)


def launch_host(machine: LabMachine, prefix: Sequence[str] = UNPRIVILEGED) -> Child:
    """Start a ``DriverClient``. It needs a process, since gRPC's threads open its sockets."""
    environment = {"PYTHONPATH": agent_environment()["PYTHONPATH"]}
    with inside(machine.path):
        host = Child(_DRIVER, environment, Path(sys.executable), prefix)
    host.answer_timeout_s = EMULATED_START_TIMEOUT_MS / 1000  # it may compile kernels
    return host
