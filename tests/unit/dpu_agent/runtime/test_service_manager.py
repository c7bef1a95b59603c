"""Notifications to systemd, read from a socket that stands for its own."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import pytest

from dpu_agent.runtime.service_manager import ServiceManager


@pytest.mark.parametrize("is_abstract", [False, True])
def test_it_hears_of_start_and_stop(tmp_path: Path, is_abstract: bool) -> None:
    address = f"@kvlane-test-{tmp_path}" if is_abstract else str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as end:
        end.bind(address.replace("@", "\0", 1))
        manager = ServiceManager(address, os.getpid())
        manager.tell_ready()
        manager.tell_stopping(80_000)
        assert end.recv(100) == b"READY=1"
        assert end.recv(100) == b"STOPPING=1\nEXTEND_TIMEOUT_USEC=80000000"


def test_it_hears_of_the_process_that_it_has_started_only(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as end:
        end.bind(address := str(tmp_path / "notify"))
        end.setblocking(False)
        ServiceManager(address, os.getppid()).tell_ready()
        with pytest.raises(BlockingIOError):
            end.recv(100)
        ServiceManager(address).tell_ready()
        assert end.recv(100) == b"READY=1"


def test_a_manager_that_is_gone_costs_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ServiceManager().tell_ready()
    assert caplog.text == ""
    ServiceManager(str(tmp_path / "nobody")).tell_ready()
    assert "nobody" in caplog.text
