"""Other users and containers connect through a directory of sockets, and only through it."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from emulator.backend import open_device
from kvlane.errors import ConfigError, VerbsError
from kvlane.transport.shm import control_socket
from kvlane.transport.shm.control_socket import ControlSocket
from kvlane.transport.shm.device import ShmDevice
from kvlane.transport.shm.messages import Message, MessageKind, socket_name
from kvlane.transport.verbs.enums import QpState, WcStatus, WrOpcode
from kvlane.transport.verbs.protocols import QpEndpoint
from tests.support.rdma.pcie_ends import End, EndProcess, joined
from tests.support.requirements import lacking
from tests.support.waiting import wait_until

_OTHER_USER = 4791
_NEW_MOUNTS_AND_NETWORK = 0x0002_0000 | 0x4000_0000


@pytest.fixture
def as_root() -> None:
    if os.geteuid() != 0:
        lacking("run as root, to change users and namespaces")


@pytest.fixture
def processes(as_root: None) -> Iterator[tuple[EndProcess, EndProcess]]:
    made = EndProcess(), EndProcess()
    yield made
    for process in made:
        process.end()


def enter_container(directory: str) -> None:
    """Become another user in another network namespace, with the directory at /mnt."""
    assert ctypes.CDLL(None).unshare(_NEW_MOUNTS_AND_NETWORK) == 0
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", "--bind", directory, "/mnt"], check=True)
    os.setuid(_OTHER_USER)


@pytest.mark.parametrize("name", ["short", "long" * 60], ids=["short", "long"])
def test_a_device_has_its_file_while_it_is_open(tmp_path: Path, name: str) -> None:
    directory = tmp_path / name
    directory.mkdir()
    with contextlib.closing(open_device({"link": "pcie", "directory": str(directory)})) as device:
        assert (directory / f"kvlane-pcie-{device.gid.hex()}").is_socket()
    assert os.listdir(directory) == []


def test_only_stale_sockets_of_devices_are_removed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with contextlib.closing(ControlSocket(".")):
        Path("kvlane-pcie-notes").touch()
        for name in ("foreign", "kvlane-pcie-stale"):
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ended:
                ended.bind(name)
        before = set(os.listdir())
        ControlSocket(".").close()
        assert set(os.listdir()) == before - {"kvlane-pcie-stale"}


@pytest.mark.parametrize(
    ("link", "name", "cause"),
    [
        ("pcie", "absent", "No such file"),
        ("pcie", "file", "Not a directory"),
        ("udp", "", "only the pcie link"),
    ],
)
def test_a_bad_directory_is_refused(tmp_path: Path, link: str, name: str, cause: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=f"directory: .*{cause}"):
        open_device({"link": link, "directory": str(tmp_path / name)})


@pytest.mark.parametrize("prefix", [b"\0", b"elsewhere/"])
def test_a_sender_must_own_its_file(as_root, tmp_path: Path, monkeypatch, prefix: bytes) -> None:
    monkeypatch.chdir(tmp_path)
    os.mkdir("elsewhere")
    with (
        contextlib.closing(ControlSocket(".")) as control,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender,
    ):
        name = socket_name(control.gid)
        os.chown(name, _OTHER_USER, -1)
        sender.bind(prefix + name)
        sender.sendto(Message(MessageKind.REFUSE, 7).encode(), name)
        assert list(control.receive(8)) == []


@pytest.mark.slow
def test_a_container_of_another_user_moves_bytes_both_ways(processes, tmp_path: Path) -> None:
    root, guest = processes
    os.chown(tmp_path, _OTHER_USER, -1)
    guest.call("run", enter_container, str(tmp_path))
    guest.renew(directory="/mnt")
    root.renew(directory=str(tmp_path))
    joined(root, guest)
    for near, far in (processes, processes[::-1]):
        for kind in ("alloc", "borrow"):
            for opcode in (WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ):
                local = near.call(kind, "memory", 1 << 20)
                remote = far.call(kind, "memory", 1 << 20)
                near.call("fill", "memory", os.urandom(1 << 20))
                near.call("request", 0, opcode, local, remote)
                assert near.call("completions", 1)[0].status == WcStatus.SUCCESS
                assert near.call("content", "memory") == far.call("content", "memory")
    for end in processes:
        wait_until(lambda end=end: end.call("rouse_peer", 0) or end.call("counters")["bells_rung"])
    guest.end()
    wait_until(lambda: root.call("state", 0) == QpState.ERR)
    root.renew(directory=str(tmp_path))
    assert len(os.listdir(tmp_path)) == 2


_GUEST = """
import sys
from kvlane.transport.shm.device import ShmDevice
from kvlane.transport.shm import control_socket
from kvlane.transport.verbs.enums import WrOpcode
from kvlane.transport.verbs.protocols import QpEndpoint
from tests.support.rdma.pcie_ends import End

control_socket._SO_PASSPIDFD = -1
end = End(ShmDevice(directory=sys.argv[1]))
ours = end.open_qp()
end.connect(0, QpEndpoint(bytes.fromhex(sys.argv[2]), 4791, int(sys.argv[3]), 0, 4096))
print(ours.gid.hex(), ours.qp_num, flush=True)
note = end.alloc("note", 8)
end.request(0, WrOpcode.SEND, note, note)
end.completions(1)
"""


@pytest.mark.slow
def test_another_pid_namespace_needs_no_pidfd_from_linux(as_root, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(control_socket, "_SO_PASSPIDFD", -1)  # unknown, as before Linux 6.5
    with contextlib.closing(End(ShmDevice(directory=str(tmp_path)))) as end:
        ours = end.open_qp()
        end.receive(0, end.alloc("inbox", 8), 2)
        command = ["unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-c", _GUEST]
        command += [str(tmp_path), ours.gid.hex(), str(ours.qp_num)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as guest:
            gid, number = guest.stdout.readline().split()
            end.connect(0, QpEndpoint(bytes.fromhex(gid), 4791, int(number), 0, 4096))
            statuses = [done.status for done in end.completions(2)]
    assert statuses == [WcStatus.SUCCESS, WcStatus.WR_FLUSH_ERR]


@pytest.mark.slow
def test_another_user_is_refused_without_a_directory(processes) -> None:
    processes[1].call("run", os.setuid, _OTHER_USER)
    for first, second in (processes, processes[::-1]):
        here, there = first.call("open_qp"), second.call("open_qp")
        first.call("connect", -1, there)
        with pytest.raises(VerbsError, match=r"different users.*directory"):
            second.call("connect", -1, here)
        wait_until(lambda first=first: first.call("state", -1) == QpState.ERR)
        assert "different users" in first.call("warnings")[-1]


def test_a_socket_of_an_unknown_user_gets_no_memory() -> None:
    with (
        contextlib.closing(End(ShmDevice())) as end,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as unknown,
    ):
        gid = end.open_qp().gid[:8] + os.urandom(8)
        unknown.bind(b"\0" + socket_name(gid))
        end.alloc("before", 4096)
        end.connect(0, QpEndpoint(gid, 4791, 4097, 0, 4096))
        end.alloc("after", 4096)
        assert Message.decode(unknown.recv(100)).kind is MessageKind.CONNECT
        with pytest.raises(BlockingIOError):
            unknown.recv(100)
