"""The agent's one port serves gRPC and data connections, and limits those that are neither."""

from __future__ import annotations

import asyncio
import ctypes
import errno
import json
import os
import random
import socket
import struct
import threading
from concurrent.futures import Future
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path

import pytest

from dpu_agent.base import descriptors
from dpu_agent.control import server as server_module
from dpu_agent.control import shared_port
from dpu_agent.control.listeners import open_listeners
from dpu_agent.control.private_socket import PrivateSocket
from dpu_agent.control.relay import Relay
from dpu_agent.security.audit_config import AuditConfig
from dpu_agent.security.audit_keys import make_key_pair
from dpu_agent.security.config import SecurityConfig
from dpu_agent.security.guard import Guard
from host_driver.control import ControlClient
from kvlane.base.settings.config import parse_endpoint
from kvlane.base.system.peers import Peer, peer_of
from kvlane.control.tls import make_certificates
from kvlane.control.v1 import control_pb2
from kvlane.errors import ConfigError
from kvlane.transport.tcp import greeting
from tests.support.agent.control_plane import client_of, open_session, stub_of
from tests.support.agent.fake_core import FakeCore
from tests.support.requirements import lacking
from tests.support.waiting import PATIENCE_S, is_readable, until

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS = b"\0\0\0\4\0\0\0\0\0"
SETTINGS_ACK = b"\0\0\0\4\1\0\0\0\0"
PING = b"\0\0\x08\6\0\0\0\0\0" + b"answer!!"
TICKET = greeting.greeting_of(b"h" * 16, b"a" * 16)
SO_ATTACH_FILTER = 26
BPF_RETURN = 6
WITH_AND_WITHOUT_TLS = pytest.mark.parametrize("has_tls", [False, True])


class AuditedPort:
    """A control server with an audit log, and its clients."""

    def __init__(self, folder: Path, undo: AsyncExitStack) -> None:
        self.folder = folder
        self.undo = undo
        make_key_pair(folder / "key")

    async def start(self, listen="127.0.0.1:0", *, has_tls=False, timeout_ms=600_000) -> None:
        self.host_files = self.folder / "ann" if has_tls else None
        if has_tls:
            make_certificates(self.folder, ["127.0.0.1"], ["ann"])
        agent_files = str(self.folder / "agent") if has_tls else ""
        self.guard = Guard(
            SecurityConfig(tls_directory=agent_files, request_timeout_ms=timeout_ms),
            AuditConfig(file=str(self.folder / "log"), signing_key_file=str(self.folder / "key")),
        )
        self.server = await server_module.serve(FakeCore(), listen, guard=self.guard)
        self.number = parse_endpoint(self.server.address)[1]
        self.undo.push_async_callback(self.stop)

    async def stop(self) -> list[dict]:
        """Stop the server, and return its audited events."""
        await self.server.stop(0)
        self.guard.audit.close()
        records = map(json.loads, (self.folder / "log").read_text().splitlines())
        return [each for each in records if "action" in each]

    def connect(self, first: bytes, source: str = "127.0.0.1") -> socket.socket:
        stream = socket.create_connection(("127.0.0.1", self.number), PATIENCE_S, (source, 0))
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.undo.enter_context(stream).sendall(first)
        return stream

    async def call(self, host: str = "127.0.0.1") -> ControlClient:
        client = ControlClient(f"{host}:{self.number}", 1000 * PATIENCE_S, self.host_files)
        await asyncio.to_thread(self.undo.enter_context(closing(client)).get_capabilities)
        return client


@pytest.fixture
async def port(tmp_path):
    async with AsyncExitStack() as undo:
        yield AuditedPort(tmp_path, undo)


def read_to_end(stream: socket.socket) -> bytes:
    found = bytearray()
    with suppress(ConnectionResetError):
        while chunk := stream.recv(1 << 16):
            found += chunk
    return bytes(found)


@pytest.mark.parametrize("cut", [0, 1, 4, greeting.GREETING_BYTES - 1])
@WITH_AND_WITHOUT_TLS
@pytest.mark.slow
async def test_a_ticket_leads_once_to_its_queue_pair(port, monkeypatch, has_tls, cut) -> None:
    await port.start(has_tls=has_tls)
    attached = Future()
    monkeypatch.setitem(greeting.awaited, TICKET, attached.set_result)
    stream = port.connect(TICKET[:cut])
    await port.call()
    stream.sendall(TICKET[cut:] + b"frame")
    assert stream.recv(1) == greeting.ACCEPTED
    second = port.connect(TICKET)
    assert second.recv(1) == greeting.UNKNOWN
    await port.call()
    assert not is_readable(second)
    (refusal,) = (each for each in await port.stop() if each["action"] == "Connect")
    assert refusal["outcome"] == "not_found"
    assert refusal["address"] == f"127.0.0.1:{second.getsockname()[1]}"
    with attached.result(PATIENCE_S) as taken:
        assert taken.recv(100) == b"frame"


async def test_a_busy_device_holds_up_no_call(port, monkeypatch) -> None:
    await port.start()
    free = threading.Event()
    port.undo.callback(free.set)
    monkeypatch.setitem(greeting.awaited, TICKET, lambda stream: free.wait() and stream.close())
    with greeting.dial(port.server.address, TICKET, 1000 * PATIENCE_S, lambda: True):
        await port.call()


async def test_settings_and_pings_are_answered_while_the_agents_loop_is_blocked(port) -> None:
    await port.start()
    stream = port.connect(PREFACE)
    assert stream.recv(4096)[3] == SETTINGS[3]
    stream.sendall(SETTINGS + PING)
    found = b""
    while PING[9:] not in found:
        more = stream.recv(4096)
        assert more
        found += more


@pytest.mark.slow
@pytest.mark.parametrize("listen", ["0.0.0.0:0", "[::]:0", "localhost:0"])
@WITH_AND_WITHOUT_TLS
async def test_both_families_are_served_and_audited_by_address(port, listen, has_tls) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        lacking("IPv6 on loopback")
    await port.start(listen, has_tls=has_tls)
    await port.call("127.0.0.1")
    await port.call("[::1]")
    records = await port.stop()
    assert [parse_endpoint(each["address"])[0] for each in records] == ["127.0.0.1", "::1"]
    assert records[0]["identity"] == (
        "spiffe://kvlane/host/ann" if has_tls else f"user:{os.geteuid()}"
    )


@pytest.mark.parametrize("listen", ["192.0.2.1:0", "[2001:db8::1]:0", "a..b:0"])
async def test_an_address_of_no_interface_is_refused(listen) -> None:
    with pytest.raises(ConfigError, match="is no address of this machine"):
        await server_module.serve(FakeCore(), listen)


async def test_a_restart_takes_the_same_port_at_once(port, address) -> None:
    for _ in range(2):
        await port.start(address)
        silent = port.connect(b"")
        await port.call()
        await port.stop()
        assert silent.recv(1) == b""


@pytest.mark.slow
@WITH_AND_WITHOUT_TLS
async def test_unidentified_connections_end_at_their_deadline(port, has_tls) -> None:
    await port.start(has_tls=has_tls, timeout_ms=500)
    starts = (b"", TICKET[:9], PREFACE[:9], b"\x16\x03", PREFACE, TICKET)
    for stream in [port.connect(first) for first in starts]:
        read_to_end(stream)
    late = [each for each in await port.stop() if each["outcome"] == "deadline_exceeded"]
    assert sum(each["numbers"]["count"] for each in late) == 4
    assert port.guard.counters()["security_refused_connections"] == 5


@pytest.mark.slow
@pytest.mark.parametrize("first", [b"", b"P", b"\x16\x03", TICKET[:9], TICKET])
async def test_idle_connections_displace_only_each_other(port, monkeypatch, first) -> None:
    monkeypatch.setattr(descriptors, "MAX_UNIDENTIFIED_CONNECTIONS", 8)
    await port.start(has_tls=True)
    known = await port.call()
    of_another_host = port.connect(b"", source="127.0.0.2")
    for stream in [port.connect(first) for _ in range(30)][:23]:
        read_to_end(stream)
    await asyncio.to_thread(known.get_capabilities)
    await port.call()
    assert not is_readable(of_another_host)
    records = await port.stop()
    calls = [each["address"] for each in records if each["outcome"] == "ok"]
    assert calls[0] == calls[1] != calls[2]
    assert sum(each["numbers"]["count"] for each in records if each["outcome"] == "too_many") == 24


@pytest.mark.slow
@pytest.mark.parametrize("has_passed_deadline", [False, True])
async def test_untrusted_connections_displace_only_each_other(
    port, monkeypatch, has_passed_deadline
) -> None:
    def peer_of_other_machine(stream):
        peer = peer_of(stream)
        return Peer(peer.host) if str(peer.host) == "127.0.0.2" else peer

    def connect_untrusted():
        stream = port.connect(PREFACE + SETTINGS, source="127.0.0.2")
        assert stream.recv(4096)[3] == SETTINGS[3]
        stream.sendall(SETTINGS_ACK)
        return stream

    monkeypatch.setattr(descriptors, "MAX_UNIDENTIFIED_CONNECTIONS", 8)
    monkeypatch.setattr(shared_port, "peer_of", peer_of_other_machine)
    await port.start(timeout_ms=2000 if has_passed_deadline else 600_000)
    known = await port.call()
    streams = [connect_untrusted() for _ in range(8)]
    if has_passed_deadline:
        read_to_end(port.connect(b""))
    for _ in range(8):
        connect_untrusted()
    for stream in streams:
        read_to_end(stream)
    await asyncio.to_thread(known.get_capabilities)
    await port.call()
    records = await port.stop()
    calls = [each["address"] for each in records if each["outcome"] == "ok"]
    assert calls[0] == calls[1]
    assert sum(each["numbers"]["count"] for each in records if each["outcome"] == "too_many") == 9


@pytest.mark.slow
@pytest.mark.parametrize("call", ["accept", "recv", "bind", "connect", "send"])
@pytest.mark.parametrize(
    "error", [OSError(errno.EMFILE, ""), OSError(errno.ENOMEM, ""), MemoryError()]
)
async def test_the_port_survives_a_shortage(port, monkeypatch, caplog, call, error) -> None:
    await port.start()
    real = getattr(socket.socket, call)
    failed = threading.Event()

    def fail_in_the_port(*arguments):
        if threading.current_thread().name != "port":
            return real(*arguments)
        failed.set()
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, call, fail_in_the_port)
        with port.connect(PREFACE):
            assert failed.wait(PATIENCE_S)
    await port.call()
    assert not caplog.text


async def test_a_connection_takes_the_stated_descriptors_and_returns_them(port) -> None:
    def open_sockets() -> set[str]:
        files = {os.path.realpath(each) for each in Path("/proc/self/fd").iterdir()}
        return {each for each in files if "socket:" in each}

    await port.start()
    before = open_sockets()
    with port.connect(PREFACE) as stream:  # this end stands for the data connection
        assert stream.recv(1)
        assert len(open_sockets() - before) == descriptors.PER_HOST
    await until(lambda: open_sockets() <= before)


@pytest.mark.slow
@pytest.mark.parametrize("is_inbound", [False, True])
async def test_the_relay_holds_a_sender_back_and_loses_no_byte(port, is_inbound) -> None:
    listeners = open_listeners("127.0.0.1", 0)
    port.number = listeners[0].getsockname()[1]
    shared = shared_port.SharedPort(listeners, Guard())
    behind = port.undo.enter_context(socket.socket(socket.AF_UNIX))
    private = PrivateSocket(behind.bind)
    behind.listen()
    shared.start(private)
    port.undo.push_async_callback(shared.close)
    outer = port.connect(PREFACE)
    inner = port.undo.enter_context(behind.accept()[0])
    assert inner.recv(100) == PREFACE
    source, sink = (outer, inner) if is_inbound else (inner, outer)
    content = memoryview(random.Random(1).randbytes(1_000_003) * 64)
    sent_bytes = 0
    source.settimeout(0.2)
    with suppress(TimeoutError):
        while sent_bytes < len(content):
            sent_bytes += source.send(content[sent_bytes:])
    assert sent_bytes < len(content)
    source.close()
    assert memoryview(read_to_end(sink)) == content[:sent_bytes]


@pytest.mark.slow
async def test_a_host_whose_packets_vanish_loses_its_session(port, monkeypatch) -> None:
    options = dict(server_module.SERVER_OPTIONS)
    options["grpc.keepalive_time_ms"] = 500
    options["grpc.keepalive_timeout_ms"] = 600_000
    monkeypatch.setattr(server_module, "SERVER_OPTIONS", tuple(options.items()))
    monkeypatch.setattr(shared_port, "KEEPALIVE_TIMEOUT_MS", 500)
    core = FakeCore()
    server = await server_module.serve(core, "127.0.0.1:0")
    port.undo.push_async_callback(server.stop, 0)
    port.number = parse_endpoint(server.address)[1]
    async with client_of(server.address) as client:
        opened = await open_session(client)
    session = core.sessions[opened.session_id]
    loop = asyncio.get_running_loop()
    detour = port.undo.enter_context(open_listeners("127.0.0.1", 0)[0])
    stub = await port.undo.enter_async_context(stub_of(f"127.0.0.1:{detour.getsockname()[1]}"))
    watch = stub.WatchSession(control_pb2.WatchSessionRequest(name=opened.name))
    near = port.undo.enter_context((await loop.sock_accept(detour))[0])
    cable = port.connect(b"")
    Relay(near, cable, lambda: None).start()
    assert (await watch.read()).state == control_pb2.SESSION_STATE_OPEN
    # A ping that has arrived must still be answered, or gRPC sends no other.
    cable.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, 0))
    program = struct.pack("HP", 1, ctypes.addressof(drop_all))
    cable.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)
    await asyncio.wait_for(session.ended.wait(), PATIENCE_S)
