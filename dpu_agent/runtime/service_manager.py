"""Notifications to the service manager: systemd's sd_notify, a datagram to its socket."""

from __future__ import annotations

import logging
import os
import socket

_log = logging.getLogger(__name__)


class ServiceManager:
    """Tells systemd of the agent's start and stop; does nothing without an address."""

    def __init__(self, address: str = "", started_pid: int | None = None) -> None:
        """``address`` is systemd's socket. Only the process ``started_pid`` sends to it, so that an
        agent started by another service does not speak for that service."""
        self._address = address if started_pid in (None, os.getpid()) else ""

    def tell_ready(self) -> None:
        """Report that the agent is ready; ``systemctl start`` waits for this."""
        self._tell("READY=1")

    def tell_status(self, text: str) -> None:
        """Set the line that ``systemctl status`` shows."""
        self._tell(f"STATUS={' '.join(text.split())}")

    def tell_stopping(self, within_ms: int) -> None:
        """Report that the agent is stopping, and extend ``TimeoutStopSec`` to ``within_ms``."""
        self._tell(f"STOPPING=1\nEXTEND_TIMEOUT_USEC={within_ms * 1000}")

    def _tell(self, news: str) -> None:
        if not self._address:
            return
        address = self._address
        if address.startswith("@"):
            address = "\0" + address[1:]
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as end:
                end.sendto(news.encode(), address)
        except OSError as error:
            _log.warning("%s: the service manager cannot be told (%s)", self._address, error)
