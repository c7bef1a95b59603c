"""A check's result, and the machine that it looks at."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from dpu_agent.config import AgentConfig
from kvlane.transport.verbs.backends import HARDWARE_BACKENDS

OK, NOTE, WARNING, PROBLEM = "ok", "note", "warning", "problem"
"""A warning costs speed or safety. A problem keeps this configuration from working."""
_TOOL_TIMEOUT_S = 10


@dataclass(frozen=True, slots=True)
class Finding:
    """One fact about the machine, with a remedy unless it is ``OK``."""

    level: str
    check: str
    found: str
    remedy: str = ""


def judged(is_good: object, level: str, check: str, found: str, remedy: str) -> Finding:
    """Return a finding that has ``level`` and ``remedy`` only if it is not good."""
    return Finding(OK, check, found) if is_good else Finding(level, check, found, remedy)


def tool_output(*command: str) -> str:
    """Return a program's output; it is empty if the program is missing or fails."""
    try:
        done = subprocess.run(command, capture_output=True, timeout=_TOOL_TIMEOUT_S, check=True)
    except (OSError, subprocess.SubprocessError):
        return ""
    return done.stdout.decode(errors="replace")


@dataclass(frozen=True, slots=True)
class ExaminedMachine:
    """A machine, and the agent that is to run on it."""

    config: AgentConfig
    root: Path = Path("/")
    ask: Callable[..., str] = tool_output
    agent_runs: bool = False
    """True if that agent answers already, and so has taken its ports and its memory."""

    @property
    def uses_hardware(self) -> bool:
        """True if the agent needs an RDMA device."""
        return self.config.device.verbs in HARDWARE_BACKENDS
