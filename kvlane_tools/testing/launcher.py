"""Starts agents as forks of one process, because imports take most of an agent's start.

This module imports nothing slow, so that the template process and pytest import side by side.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import IO

from host_driver.namesakes import without_namesakes
from kvlane.errors import AgentUnreachableError

MESSAGE_BYTES = 1 << 18
START_TIMEOUT_S = 90.0


def _channel() -> tuple[socket.socket, socket.socket]:
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


class ForkedAgent:
    """An agent with the calls of ``Popen``. Its parent sends its id, and later its status."""

    def __init__(self, template: socket.socket, arguments: Sequence[str], log: IO[bytes]) -> None:
        self.returncode: int | None = None
        self._news, theirs = _channel()
        (their_input, our_input), (our_output, their_output) = os.pipe(), os.pipe()
        self.stdin, self.stdout = os.fdopen(our_input, "wb"), os.fdopen(our_output, "rb")
        try:
            with theirs, open(their_input, "rb"), open(their_output, "wb"):
                files = [theirs.fileno(), their_input, their_output, log.fileno()]
                socket.send_fds(template, [json.dumps([os.getcwd(), *arguments]).encode()], files)
            self._news.settimeout(START_TIMEOUT_S)
            self.pid = int(self._news.recv(MESSAGE_BYTES))
        except BaseException:
            for held in (self._news, self.stdin, self.stdout):
                held.close()
            raise

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit status, or raise ``subprocess.TimeoutExpired``."""
        if self.returncode is None:
            poller = select.poll()
            poller.register(self._news, select.POLLIN)
            if not poller.poll(None if timeout is None else max(0, 1000 * timeout)):
                raise subprocess.TimeoutExpired("kvlane emulate", timeout or 0)
            with self._news:
                self.returncode = int(self._news.recv(MESSAGE_BYTES) or -signal.SIGKILL)
        return self.returncode

    def poll(self) -> int | None:
        """Return the exit status, or ``None`` while the agent runs."""
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def send_signal(self, sig: int) -> None:
        """Send a signal, unless the agent has ended."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, sig)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)


class AgentLauncher:
    """Owns the template process, which ends with ``close`` or with this process."""

    def __init__(self) -> None:
        self._template: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        self._environment: dict[str, str] = {}

    def prepare(self, variables: Mapping[str, str]) -> socket.socket:
        """Have a template on its way. Imports read variables, so other variables need a new one."""
        path = without_namesakes(entry or os.getcwd() for entry in sys.path)
        environment = {**variables, "PYTHONPATH": os.pathsep.join(path)}
        environment.pop("PYTEST_CURRENT_TEST", None)
        if self._template and self._template[0].poll() is None and environment == self._environment:
            return self._template[1]
        self.close()
        ours, theirs = _channel()
        with theirs:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", "kvlane_tools.testing.template"],
                stdin=theirs.fileno(),
                stdout=subprocess.DEVNULL,
                env=environment,
                start_new_session=True,
            )
        self._template, self._environment = (process, ours), environment
        return ours

    def launch(
        self, arguments: Sequence[str], log: IO[bytes], variables: Mapping[str, str]
    ) -> ForkedAgent:
        """Start ``kvlane emulate``, with its standard error in ``log``."""
        try:
            return ForkedAgent(self.prepare(variables), arguments, log)
        except (OSError, ValueError) as error:
            self.close()
            raise AgentUnreachableError(
                "the process that starts agents has not answered; see the captured standard error"
            ) from error

    def close(self) -> None:
        """End the template. Running agents stay."""
        if self._template is not None:
            (process, orders), self._template = self._template, None
            with process, orders:
                process.kill()
