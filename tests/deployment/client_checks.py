"""Other people's clients speak to an agent: OPI's pydpu, and grpcurl without any file of ours."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deployment.tools import TOOLS_PYTHON, tool
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with AgentProcess("--capacity=4MiB") as agent:
        yield agent.control


def test_pydpu_reads_the_inventory(address: str) -> None:
    program = f"from pydpu.inventory import get_inventory; print(get_inventory({address!r}))"
    said = tool(TOOLS_PYTHON, "-c", program)
    assert f"total_threads: {os.cpu_count()}\n" in said
    assert f"usable_bytes: {os.sysconf('SC_PHYS_PAGES') * os.sysconf('SC_PAGE_SIZE')}\n" in said


def test_grpcurl_lists_and_describes_every_method(address: str) -> None:
    grpcurl = "grpcurl", "-plaintext", address
    services = tool(*grpcurl, "list").split()
    assert len(services) == 13
    for service in services:
        for method in tool(*grpcurl, "list", service).split():
            assert "is a method" in tool(*grpcurl, "describe", method)


@pytest.mark.parametrize("lifecycle", ["opi_api.lifecycle.v1alpha1", "opi_api.lifecycle.v1"])
def test_grpcurl_drives_the_lifecycle(address: str, lifecycle: str) -> None:
    """pydpu has no client for these services."""
    grpcurl = "grpcurl", "-plaintext", address
    assert (
        "{ip}:{port}".format(**json.loads(tool(*grpcurl, f"{lifecycle}.LifeCycleService/Init")))
        == address
    )
    assert json.loads(tool(*grpcurl, f"{lifecycle}.HeartbeatService/Ping"))["healthy"]
    assert '"Healthy"' in tool(*grpcurl, f"{lifecycle}.DeviceService/GetDevices")
    assert "Unimplemented" in tool(*grpcurl, f"{lifecycle}.DeviceService/SetNumVfs", fails=True)


def test_only_an_administrator_reads_the_inventory_over_tls(tmp_path: Path) -> None:
    method = "opi_api.inventory.v1.InventoryService/GetInventory"
    with SecuredAgent(tmp_path) as agent:
        for who, answer in ("root", "total_threads"), ("ann", "PermissionDenied"):
            own = tmp_path / who
            files = f"-cacert={own}/ca.pem", f"-cert={own}/cert.pem", f"-key={own}/key.pem"
            assert answer in tool("grpcurl", *files, agent.control, method, fails=who == "ann")
