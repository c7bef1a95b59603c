"""The real agent as a process of its own, on an emulated NIC."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import closing

from host_driver.emulated import PROGRAM, LaunchedAgent
from kvlane.errors import AgentUnreachableError
from tests.support.forks import fork_agent
from tests.support.repository import SOURCE_ROOTS

LIMIT_S = 300
"""A first start may compile kernels."""


def spawn(
    *arguments: str, module: str = "", environment: Mapping[str, str] | None = None
) -> subprocess.Popen[str]:
    """Start ``python -m module``, or else ``kvlane emulate``, with pipes for all three streams."""
    path = os.pathsep.join(str(root) for root in SOURCE_ROOTS)
    return subprocess.Popen(
        [sys.executable, *(("-m", module) if module else PROGRAM), *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": path, **(environment or {})},
    )


class AgentProcess:
    """An agent on free ports; entering waits until it says that it is ready.

    With an ``environment`` it is ``kvlane emulate`` as ``spawn`` starts it, and else a fork.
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
        self._agent = agent = LaunchedAgent(self._arguments, self._spawn)
        self.process = agent.process
        try:
            agent.wait_ready()
        except AgentUnreachableError:
            self.process.kill()
            raise AssertionError(f"the agent did not start: {self.end()[2]}") from None
        self.control, self.boot_id, self.device = agent.control, agent.boot_id, agent.device
        self.cluster, self.metrics, self.nvmeof = agent.cluster, agent.metrics, agent.nvmeof
        return self

    def _spawn(self, arguments, log):
        self._log = log
        if self._environment is None:
            return fork_agent(arguments, log)
        return spawn(*arguments, environment=self._environment)

    def end(self) -> tuple[int, str, str]:
        """Close its standard input; return exit code and what was left of its output."""
        with closing(self._agent):
            if self._environment is not None:
                out, errors = self.process.communicate(timeout=LIMIT_S)
                return self.process.returncode, out, errors
            self.process.stdin.close()
            status = self.process.wait(LIMIT_S)
            self._log.seek(0)
            return status, self.process.stdout.read().decode(), self._log.read().decode()

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        if not self.process.stdout.closed:
            self.end()
        self._log.close()
