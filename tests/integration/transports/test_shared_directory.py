"""Hosts of other users get shared memory through the folder's group, or the agent says why not."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import pytest

import host_driver
from host_driver.connection import choice
from host_driver.control import ControlClient
from host_driver.emulated import LaunchedAgent, agent_environment, spawn_program
from tests.support.agent_process import AgentProcess
from tests.support.requirements import lacking
from tests.support.waiting import wait_until

AGENT_USER, HOST_USER = 4791, 61002
HOST = """
import os, sys, host_driver
address, user, umask, *groups = sys.argv[1:]
for name in "tcp", "shm":  # root loads all modules and kernels, which the user may not read
    config = host_driver.DriverConfig(transports=name)
    with host_driver.connect_sync(address, config=config) as dpu:
        dpu.store([bytes(32)], [bytes(9)])
        dpu.retrieve([bytes(32)], [bytearray(9)])
os.setgroups([*map(int, groups)])
os.setgid(int(user))
os.setuid(int(user))
os.umask(int(umask))
with host_driver.connect_sync(address) as dpu:
    key, block, into = os.urandom(32), os.urandom(100_000), bytearray(100_000)
    assert dpu.store([key], [block]).ok.all() and dpu.retrieve([key], [into]).ok.all()
    assert into == block
    print(dpu.transport, flush=True)
    sys.stdin.read()
"""


def condition_of(address: str) -> str:
    with closing(ControlClient(address)) as client:
        return client.stats().conditions.get("shm_not_used", "")


@pytest.fixture(scope="module")
def shared() -> Iterator[tuple[str, Path]]:
    """The address and the folder of an agent of its own user, with the strictest umask."""
    if os.geteuid():
        lacking("hosts of other users need root")
    prefix = ["setpriv", f"--reuid={AGENT_USER}", f"--regid={AGENT_USER}", "--clear-groups"]
    prefix += "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"  # for root's Python
    prefix += "sh", "-c", 'umask 077; exec "$@"', "sh"
    with tempfile.TemporaryDirectory() as folder:
        os.chown(folder, AGENT_USER, AGENT_USER)
        options = ["--ready-json", "--listen=127.0.0.1:0", "--workers=1", "--capacity=16MiB"]
        options += f"--set=device.shared_directory={folder}", "--set=device.transports=shm,tcp"
        options.append(f"--set=security.trusted_users=[{HOST_USER}]")
        with closing(LaunchedAgent(options, partial(spawn_program, prefix=prefix))) as agent:
            agent.wait_ready()
            yield agent.control, Path(folder)


@contextmanager
def host_at(address: str, umask: int, *groups: int) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", HOST, address, *map(str, (HOST_USER, umask, *groups))]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=agent_environment(), text=True, **pipes) as host:
        yield host
    assert host.returncode == 0


@pytest.mark.slow
@pytest.mark.parametrize("umask", [0o022, 0o777])
def test_the_folders_group_gives_shared_memory(shared: tuple[str, Path], umask: int) -> None:
    address, folder = shared
    folder.chmod(0o2770)
    with host_at(address, umask, AGENT_USER) as host:
        assert host.stdout.readline() == "shm\n"
        assert {each.stat().st_uid for each in folder.iterdir()} == {AGENT_USER, HOST_USER}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "cause"), [(0o2770, "may not enter"), (0o755, "Permission denied")]
)
def test_a_host_without_access_is_named(shared: tuple[str, Path], mode: int, cause: str) -> None:
    address, folder = shared
    folder.chmod(mode)
    with host_at(address, 0o022) as host:
        assert host.stdout.readline() == "tcp\n"
        wait_until(lambda: cause in condition_of(address))
        told = condition_of(address)
        assert all(each in told for each in (f":{host.pid} (shm: ", str(folder), "mode 2770"))
    wait_until(lambda: not condition_of(address))


@pytest.mark.slow
def test_only_a_host_of_this_machine_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder := tmp_path / "shared").mkdir()
    options = f"--set=device.shared_directory={folder}", "--set=device.transports=shm,tcp"
    with AgentProcess(*options) as agent:
        folder.rename(tmp_path / "not mounted")
        with monkeypatch.context() as patch:
            patch.setattr(choice, "memory_domain", lambda: "another machine/1/0")
            remote = host_driver.connect_sync(agent.control)
        with remote, host_driver.connect_sync(agent.control) as local:
            assert (remote.transport, local.transport) == ("tcp", "tcp")
            wait_until(lambda: condition_of(agent.control))
            assert "memory: 1, such as" in (told := condition_of(agent.control))
            assert "is not here" in told
