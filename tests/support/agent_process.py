"""The real agent as a process of its own, on an emulated NIC."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping

from tests.support.forks import fork_agent
from tests.support.repository import SOURCE_ROOTS

LIMIT_S = 300
"""A first start may compile kernels."""


def spawn(
    *arguments: str, module: str = "emulator", environment: Mapping[str, str] | None = None
) -> subprocess.Popen[str]:
    """Start ``python -m module`` with pipes for all three streams."""
    path = os.pathsep.join(str(root) for root in SOURCE_ROOTS)
    return subprocess.Popen(
        [sys.executable, "-m", module, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": path, **(environment or {})},
    )


class AgentProcess:
    """An agent on free ports; entering waits until it says that it is ready.

    With an ``environment`` it is ``python -m emulator`` as ``spawn`` starts it, and else a fork.
    """

    def __init__(self, *arguments: str, environment: Mapping[str, str] | None = None) -> None:
        self._arguments = [
            "--listen=127.0.0.1:0",
            "--ready-json",
            "--exit-on-stdin-eof",
            *arguments,
        ]
        self._environment = environment

    def __enter__(self) -> AgentProcess:
        if self._environment is None:
            self._log = tempfile.TemporaryFile()
            self.process = fork_agent(self._arguments, self._log)
        else:
            self.process = spawn(*self._arguments, environment=self._environment)
        if not (line := self.process.stdout.readline()):
            raise AssertionError(f"the agent did not start: {self.end()[2]}")
        ready = json.loads(line)
        self.control: str = ready["control"]
        self.boot_id = bytes.fromhex(ready["boot_id"])
        self.device: str = ready["device"]
        self.cluster: str = ready.get("cluster", "")
        self.metrics: str = ready.get("metrics", "")
        self.nvmeof: list[str] = ready.get("nvmeof", "").split(",")
        return self

    def end(self) -> tuple[int, str, str]:
        """Close its standard input; return exit code and what was left of its output."""
        if self._environment is not None:
            out, errors = self.process.communicate(timeout=LIMIT_S)
            return self.process.returncode, out, errors
        self.process.stdin.close()
        status = self.process.wait(LIMIT_S)
        with self.process.stdout, self._log:
            self._log.seek(0)
            return status, self.process.stdout.read().decode(), self._log.read().decode()

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        if not self.process.stdout.closed:
            self.end()
