"""Agents as processes on the lab's machines."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from host_driver.emulated import LaunchedAgent, spawn_program
from kvlane_tools.bench.lab import UNPRIVILEGED, LabMachine, inside

AGENT_PORT = 50057
_KVLANE = ("-P", "-m", "kvlane_tools.command_line.main")


def launch_agent(
    machine: LabMachine, command: str, *options: str, prefix: Sequence[str] = UNPRIVILEGED
) -> LaunchedAgent:
    """Start the command "agent" or "emulate", without waiting for it."""
    if command == "agent":  # in a pod it would take the settings and the files of the pod's agent
        options = "--config=/dev/null", *options
    spawn = partial(spawn_program, program=(*_KVLANE, command), prefix=prefix)
    with inside(machine.path):
        return LaunchedAgent(["--ready-json", *options], spawn)
