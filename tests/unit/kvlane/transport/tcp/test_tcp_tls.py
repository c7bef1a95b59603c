"""A protected queue pair speaks standard TLS 1.3, and only with the holder of its key."""

import shutil
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from kvlane.control.tls import make_certificates
from kvlane.errors import VerbsError
from kvlane.transport.tcp import libssl
from kvlane.transport.tcp._socket_kernels import _BYTES_A_KEY
from kvlane.transport.verbs.backends import open_device
from kvlane.transport.verbs.enums import QpState, WcStatus, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from tests.support.rdma.tcp_peer import PEER_KEY, ScriptedPeer
from tests.support.rdma.verbs_backends import Pair
from tests.support.requirements import lacking
from tests.support.waiting import PATIENCE_S, wait_until

PROTECTED = QpOptions(protected=True)


class LargePair(Pair):
    NBYTES = (2 << 20) + 5


@pytest.fixture
def device():
    with closing(open_device("tcp", {})) as opened:
        yield opened


def drive_until(device, holds):
    wait_until(lambda: not device.progress() and holds())


@pytest.mark.parametrize("opcode", [WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ])
def test_a_large_transfer_passes_a_change_of_keys(device, opcode):
    pair = LargePair(device, PROTECTED).connect()
    sender = pair.far if opcode is WrOpcode.RDMA_READ else pair.near
    sender.record["keyed_bytes"] = _BYTES_A_KEY - (1 << 20)
    pair.near_bytes[:], pair.far_bytes[:] = np.random.default_rng(1).integers(
        0, 256, (2, pair.NBYTES), np.uint8
    )
    pair.near.post_send(pair.sends(opcode=opcode))
    assert not pair.completions(1).status.any()
    assert np.array_equal(pair.near_bytes, pair.far_bytes)
    assert sender.record["keyed_bytes"] < pair.NBYTES


def test_another_key_moves_nothing(device):
    pair = Pair(device, PROTECTED)
    pair.near.connect(replace(pair.far.endpoint, psp=PEER_KEY))
    pair.far.connect(pair.near.endpoint)
    pair.near_bytes[:] = 1
    pair.near.post_send(pair.sends(opcode=WrOpcode.RDMA_WRITE))
    assert pair.completions(1).status[0] != WcStatus.SUCCESS
    assert not pair.far_bytes.any()


def test_a_plain_peer_is_refused(device):
    pair = Pair(device, PROTECTED)
    with pytest.raises(VerbsError, match="same data_path"):
        pair.near.connect(replace(pair.far.endpoint, psp=b""))
    with closing(ScriptedPeer(device, options=PROTECTED)) as peer:
        peer.feed(peer.write(b"data"))
        assert peer.qp.state is QpState.ERR
        assert not peer.memory.any()


def test_a_certificate_does_not_replace_the_key(device, tmp_path):
    make_certificates(tmp_path, ["127.0.0.1"], [])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "agent/cert.pem", tmp_path / "agent/key.pem")
    peer = ScriptedPeer(device, options=PROTECTED, gid=b"\xff" * 8)
    with ThreadPoolExecutor() as pool, closing(peer):
        peer.stream.settimeout(PATIENCE_S)
        server = pool.submit(context.wrap_socket, peer.stream, server_side=True)
        drive_until(device, server.done)
        assert isinstance(server.exception(), OSError)
        assert device.counters()["tcp_tls_errors"] == 1


def test_the_openssl_command_is_understood(device):
    if not shutil.which("openssl"):
        lacking("openssl")
    with socket.create_server(("127.0.0.1", 0)) as server:
        peer = ScriptedPeer(device, options=PROTECTED, is_attached=False)
        key = (PEER_KEY + peer.qp.endpoint.psp).hex()
        command = ["openssl", "s_client", "-brief", "-nocommands", "-psk", key]
        command.append(f"127.0.0.1:{server.getsockname()[1]}")
        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as client:
            peer.qp.attach(server.accept()[0])
            client.stdin.write(peer.write(b"data"))
            client.stdin.flush()
            drive_until(device, lambda: peer.memory[:4].tobytes() == b"data")
            peer.close()
            report = client.communicate()[1]
    assert b"TLSv1.3" in report
    assert b"TLS_AES_128_GCM_SHA256" in report
    assert b"Temp Key" in report or b"group" in report  # forward secrecy


def test_a_python_without_a_shared_libssl_takes_that_of_the_system(monkeypatch):
    monkeypatch.setattr(libssl, "import_module", lambda _name: object())
    assert libssl._load()._name.startswith("libssl.so")
    monkeypatch.setattr(libssl, "_SYSTEM_LIBRARIES", ())
    with pytest.raises(VerbsError, match="install libssl3"):
        libssl._load()
