"""Identities and permissions of a real agent, as hosts, operators and other members meet them."""

from __future__ import annotations

import itertools
import json
import re
import shlex
import socket
import ssl
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from click.testing import CliRunner
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

import host_driver
from dpu_agent.security.cluster_key_file import add_key
from host_driver.cluster import ClusterClient
from host_driver.connection.channel import open_channel
from host_driver.control import ControlClient, reach_agent
from host_driver.fallback.moves import MemberMoves
from host_driver.integrations.agent_link import AgentLink
from kvlane.base.settings.config import parse_endpoint
from kvlane.cluster.v1 import cluster_pb2
from kvlane.control.options import CLIENT_OPTIONS
from kvlane.control.tls import make_certificates
from kvlane.control.v1 import control_pb2
from kvlane.errors import AgentUnreachableError, KvlaneError, PermissionDeniedError
from kvlane_tools.command_line.main import main
from tests.engines.manual import aimed_at, running
from tests.support.agent.secured_agent import HOST, POLICY, SecuredAgent
from tests.support.ports import held_address
from tests.support.repository import ROOT
from tests.support.waiting import PATIENCE_S, wait_until

SERVICE = "/kvlane.control.v1.AgentService/"
BLOCK = bytes(range(256)) * 32
Code = grpc.StatusCode


def keys_of(number: int) -> Any:
    return host_driver.block_chain(bytes(32), [number], 1)


def as_member(folder: Path) -> list[str]:
    return ["--set=cluster.listen=127.0.0.1:0", f"--set=cluster.key_file={folder / 'keys'}"]


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredAgent]:
    folder = tmp_path_factory.mktemp("secured")
    add_key(folder / "keys")
    secured = SecuredAgent(folder, *as_member(folder), "--metrics=127.0.0.1:0")
    with secured:
        yield secured
        code, _, errors = secured.end()
    assert code == 0
    assert not re.search("Traceback|\x1b|^forged", errors, re.MULTILINE), errors


def member_address(agent: SecuredAgent) -> str:
    return ClusterClient(agent.control, tls_directory=agent.folder / "root").view().address


def code_of(channel: grpc.Channel, method: str, request: bytes = b"") -> grpc.StatusCode:
    call: Any = channel.unary_unary(method, None, None).future(request, timeout=PATIENCE_S)
    return Code(call.code())


def handshake(address: str, directory: Path, most: Any = ssl.TLSVersion.TLSv1_3) -> ssl.SSLSocket:
    context = ssl.create_default_context(cafile=directory / "ca.pem")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.maximum_version = most
    context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    context.set_alpn_protocols(["h2"])
    plain = socket.create_connection(parse_endpoint(address), PATIENCE_S)
    return context.wrap_socket(plain, server_hostname="127.0.0.1")


def served_certificate(agent: SecuredAgent, address: str = "") -> str:
    with handshake(address or agent.control, agent.folder / "ann") as connection:
        assert connection.version() == "TLSv1.3"
        return ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True) or b"")


def is_listening(target: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(parse_endpoint(target)) == 0


@pytest.mark.slow
def test_a_member_may_have_the_certificate_of_the_cluster_target(agent: SecuredAgent) -> None:
    """The certificate names 127.0.0.1, and the member is reached by another name."""
    address = f"[::ffff:7f00:1]:{parse_endpoint(agent.control)[1]}"
    reach = address, round(PATIENCE_S * 1000), agent.folder / "ann"
    for names in [], ["192.0.2.1"], ["other.example"]:
        with pytest.raises(AgentUnreachableError, match="certificate names this address"):
            reach_agent(*reach, names)
    control, offered = reach_agent(*reach, ["other.example", "127.0.0.1"])
    control.close()
    assert "members" in offered.features


@pytest.mark.parametrize(
    ("target", "names"), [("cluster://a:1,b:2,a:3?zone=z", ["a", "b"]), ("a:1,b:2", [])]
)
def test_only_a_cluster_target_lends_its_names(target: str, names: list[str]) -> None:
    assert MemberMoves(target, host_driver.DriverConfig(), None).tls_names == names


def test_the_manual_leads_to_a_protected_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    block = (ROOT / "docs/security.md").read_text().split("```sh\n")[1].split("```")[0]
    certs, start, *uses = block.splitlines()
    assert 1 <= len(uses) <= 2
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(main, shlex.split(certs)[1:]).exit_code == 0
    assert start.startswith("kvlane agent ")
    command = [str(Path(sys.executable).with_name("kvlane")), *shlex.split(start)[1:-1]]
    with (
        held_address() as target,
        running(aimed_at(target, command), lambda: is_listening(target)),
    ):
        for line in (*uses, "kvlane status 127.0.0.1:50057 --tls-directory tls/gpu1"):
            words = shlex.split(line.replace("127.0.0.1:50057", target))
            done = CliRunner().invoke(main, words[1:])
            assert done.exit_code == 0, done.output
    assert "mutual TLS; unencrypted RDMA refused; no policy" in done.output


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ann", "foreign", "expired", "absent"])
def test_only_a_valid_certificate_gets_in(agent: SecuredAgent, kind: str, tmp_path: Path) -> None:
    make_certificates(tmp_path, [], ["ann"])
    make_certificates(agent.folder, [], ["expired"], days=-1)
    place = tmp_path / "ann" if kind == "foreign" else agent.folder / kind
    pair = [(place / name).read_bytes() for name in ("key.pem", "cert.pem") if place.exists()]
    credentials = grpc.ssl_channel_credentials((agent.folder / "ann/ca.pem").read_bytes(), *pair)
    with grpc.secure_channel(agent.control, credentials, CLIENT_OPTIONS) as channel:
        code = code_of(channel, SERVICE + "GetStats")
    assert code == (Code.OK if kind == "ann" else Code.UNAVAILABLE)


@pytest.mark.parametrize("kind", ["agent", "foreign", "host", "plain"])
def test_a_host_talks_only_to_an_agent(kind: str, tmp_path: Path) -> None:
    make_certificates(tmp_path, ["127.0.0.1"], ["ann", "127.0.0.1"])
    make_certificates(tmp_path / "other", ["127.0.0.1"], [])
    place = tmp_path / {"foreign": "other/agent", "host": "127.0.0.1"}.get(kind, "agent")
    pair = (place / "key.pem").read_bytes(), (place / "cert.pem").read_bytes()
    server = grpc.server(ThreadPoolExecutor(1))
    if kind == "plain":
        port = server.add_insecure_port("127.0.0.1:0")
    else:
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    server.start()
    with open_channel(f"127.0.0.1:{port}", tmp_path / "ann") as channel:
        code = code_of(channel, SERVICE + "GetStats")
    server.stop(0).wait()
    assert code == (Code.UNIMPLEMENTED if kind == "agent" else Code.UNAVAILABLE)


def test_plain_text_is_refused(agent: SecuredAgent) -> None:
    with (
        closing(ControlClient(agent.control)) as client,
        pytest.raises(AgentUnreachableError, match="TLS directory"),
    ):
        client.stats()
    with pytest.raises(PermissionDeniedError, match="refuses plain RoCEv2"):
        agent.connect("ann", data_path="plain")
    agent.await_record(identity=HOST + "ann", action="OpenSession", outcome="permission_denied")


@pytest.mark.slow
def test_a_hundred_replacements_fail_no_call(agent: SecuredAgent) -> None:
    done = threading.Event()

    def load(dpu: host_driver.SyncDpu) -> None:
        while not done.is_set():
            with agent.client("bob") as fresh:
                fresh.stats()
            dpu.store(keys_of(1), [BLOCK])
            assert dpu.stats().sessions == dpu.match(keys_of(1)) == 1

    with agent.connect("bob") as dpu, ThreadPoolExecutor(1) as pool:
        loading = pool.submit(load, dpu)
        try:
            for _ in range(100):
                make_certificates(agent.folder, ["127.0.0.1"], ["bob"])
                assert served_certificate(agent) == (agent.folder / "agent/cert.pem").read_text()
        finally:
            done.set()
        loading.result()
    assert served_certificate(agent, member_address(agent)) == served_certificate(agent)
    agent.await_record(action="ReloadCertificate", outcome="ok")


def test_a_half_written_pair_keeps_the_old_one(agent: SecuredAgent, tmp_path: Path) -> None:
    make_certificates(tmp_path, ["127.0.0.1"], [])
    file, old = agent.folder / "agent/cert.pem", served_certificate(agent)
    for text in ("", old[:300], (tmp_path / "agent/cert.pem").read_text(), old):
        file.write_text(text)
        assert served_certificate(agent) == old


def test_every_method_is_authorised(agent: SecuredAgent) -> None:
    files = (control_pb2.DESCRIPTOR, cluster_pb2.DESCRIPTOR)
    services = [each for file in files for each in file.services_by_name.values()]
    methods = [f"/{each.full_name}/{method.name}" for each in services for method in each.methods]
    before = agent.counters()["security_refused_calls"]
    denied = {
        "eve": [*methods, "/grpc.health.v1.Health/Check"],
        "ann": [
            each for each in methods if re.search("ClusterService/(?!ListMembers)|Drain", each)
        ],
    }
    for host, calls in denied.items():
        with open_channel(agent.control, agent.folder / host) as channel:
            assert {code_of(channel, each) for each in calls} == {Code.PERMISSION_DENIED}
    after = before + sum(map(len, denied.values()))
    assert agent.counters()["security_refused_calls"] == after
    with closing(HTTPConnection(agent.metrics)) as page:
        page.request("GET", "/metrics")
        assert f"kvlane_security_refused_calls_total {after}" in page.getresponse().read().decode()
    agent.await_record(identity=HOST + "ann", action="HandOver", outcome="permission_denied")


def test_health_and_reflection_serve_a_known_identity(agent: SecuredAgent) -> None:
    with open_channel(agent.control, agent.folder / "ann") as channel:
        health: Any = health_pb2_grpc.HealthStub(channel)
        assert next(health.Watch(health_pb2.HealthCheckRequest())).status == 1
        stub: Any = reflection_pb2_grpc.ServerReflectionStub(channel)
        asked = [reflection_pb2.ServerReflectionRequest(list_services="")]
        assert "AgentService" in str(list(stub.ServerReflectionInfo(iter(asked))))


@pytest.mark.parametrize("host", ["bob", "root"])
def test_a_session_belongs_to_its_identity(agent: SecuredAgent, host: str) -> None:
    with agent.connect("ann", f"ann-{host}") as dpu:
        number = agent.await_record(target=f"ann-{host}", outcome="ok")["numbers"]["session"]
        request = control_pb2.CloseSessionRequest(name=f"sessions/{number}").SerializeToString()
        with open_channel(agent.control, agent.folder / host) as channel:
            of_memory = "RegisterMemory", "DeregisterMemory"
            others = "WatchSession", "ReplaceFlow", "ReportDrops", "CloseSession"
            for method in (*of_memory, *others):
                assert code_of(channel, SERVICE + method, request) == Code.PERMISSION_DENIED
        assert dpu.match(keys_of(2)) == 0


def test_tenants_see_nothing_of_each_other(agent: SecuredAgent) -> None:
    with pytest.raises(PermissionDeniedError, match="may not use namespace 'ann'"):
        agent.connect("bob", "ann")
    with agent.connect("ann") as ann, agent.connect("bob") as bob, agent.client("root") as root:
        ann.store(keys_of(3), [BLOCK])
        assert (ann.match(keys_of(3)), bob.match(keys_of(3))) == (1, 0)
        assert [each.namespace.name for each in bob.stats().namespaces] == ["bob"]
        assert {each.namespace.name for each in root.stats().namespaces} >= {"ann", "bob"}
        with pytest.raises(PermissionDeniedError, match="policy file"):
            bob.delete(keys_of(3))
    assert agent.await_record(identity=HOST + "bob", kind="data_refusal")["target"] == "bob"


@pytest.mark.slow
def test_a_changed_policy_reaches_open_sessions(agent: SecuredAgent) -> None:
    config = host_driver.DriverConfig(tls_directory=agent.folder / "ann", staging_bytes=1 << 20)
    link = AgentLink(
        agent.control, host_driver.Namespace(name="ann"), config=config, deadline_ms=30_000
    )
    with closing(link), agent.connect("bob") as bob:
        assert (
            ", line 6: 'erase'" in agent.change_policy(POLICY.replace("delete", "erase"))["target"]
        )
        link.call(lambda dpu: dpu.store(keys_of(4), [BLOCK]), None)
        agent.change_policy(POLICY.replace(", write, delete", "").replace("[bob]", "[other]"))
        try:
            assert link.call(lambda dpu: dpu.store(keys_of(5), [BLOCK]), None) is None
            assert link.call(lambda dpu: [dpu.match(keys_of(n)) for n in (4, 5)], None) == [1, 0]
            assert link.figures.connects == 1
            with pytest.raises(KvlaneError):
                bob.match(keys_of(4))
        finally:
            agent.change_policy(POLICY)


@pytest.mark.slow
@pytest.mark.parametrize("text", [POLICY.replace("delete", "erase"), "rules: [", "\0"])
def test_a_refused_policy_is_a_condition_until_the_file_is_mended(
    agent: SecuredAgent, text: str
) -> None:
    with agent.client("root") as root:
        try:
            cause = agent.change_policy(text)["target"]
            wait_until(lambda: cause in root.stats().conditions.get("policy_refused", ""))
        finally:
            agent.change_policy(POLICY)
        wait_until(lambda: "policy_refused" not in root.stats().conditions)


@pytest.mark.slow
def test_slow_and_oversized_requests_end(agent: SecuredAgent) -> None:
    never, method = threading.Event(), SERVICE + "GetCapabilities"
    with (
        socket.create_connection(parse_endpoint(agent.control), PATIENCE_S) as mute,
        open_channel(agent.control, agent.folder / "bob") as channel,
    ):
        slow: Any = channel.stream_unary(method, None, None).future(
            iter(never.wait, True), timeout=PATIENCE_S
        )
        assert code_of(channel, method, bytes(5 << 20)) == Code.RESOURCE_EXHAUSTED
        assert code_of(channel, method, b"\xff") == Code.INVALID_ARGUMENT
        assert code_of(channel, method) == Code.OK
        details = slow.details()
        never.set()
        assert "no request came" in details
        assert mute.recv(1) == b""
    wanted = {"identity": HOST + "bob", "action": "GetCapabilities", "kind": "control_refusal"}
    wait_until(lambda: len(agent.records(**wanted)) == 3)


def test_text_cannot_pose_as_a_log_line_or_markup(agent: SecuredAgent) -> None:
    forged = 'x"}\nforged INFO sessions/1 open\x1b[2J'
    with agent.client("ann") as client, pytest.raises(KvlaneError) as refusal:
        client.close_session(forged)
    assert str(refusal.value).isprintable()
    agent.await_record(target=forged, outcome="invalid_argument")
    assert not re.search("\x1b|^forged", agent.log.read_text(), re.MULTILINE)
    with agent.connect("ann", "ann[/b][red]"):
        words = ["status", agent.control, f"--tls-directory={agent.folder / 'root'}"]
        assert "ann[/b][red]" in CliRunner().invoke(main, words).output


def test_members_fetch_over_tls_and_psp(agent: SecuredAgent) -> None:
    seeds = f"--set=cluster.seeds={member_address(agent)}"
    second = SecuredAgent(agent.folder, *as_member(agent.folder), seeds, name="second")
    with second, agent.connect("ann") as here, second.connect("ann") as there:
        words = [f"--target={second.control}", f"--tls-directory={agent.folder / 'root'}"]

        def figures() -> np.ndarray:
            status = CliRunner().invoke(main, ["cluster", "status", "--json", *words]).output
            names = "wants_total", "fetched_blocks_total", "searches_total"
            return np.array([json.loads(status)[name] for name in names])

        def fetches_by_want() -> bool:
            """The first fetch is a search, and the new member's share may bring a block unasked."""
            here.store(keys := keys_of(next(numbers)), [BLOCK[::-1]])
            wait_until(lambda: there.match(keys))
            before, into = figures(), bytearray(len(BLOCK))
            there.retrieve(keys, [into])
            assert into == BLOCK[::-1]
            return (figures() - before).tolist() == [1, 1, 0]

        def shows_the_fetched() -> bool:
            """The share may bring a block between the two reports."""
            status = CliRunner().invoke(main, ["cluster", "status", *words]).output
            return f" {figures()[1]:,.0f} fetched" in status

        numbers = itertools.count(6000)
        wait_until(fetches_by_want)
        wait_until(shows_the_fetched)
        assert "Traceback" not in second.end()[2]


def block_of(agent: SecuredAgent, host: str, number: int) -> bytes:
    into = bytearray(len(BLOCK))
    with agent.connect(host) as dpu:
        wait_until(lambda: dpu.match(keys_of(number)))
        dpu.retrieve(keys_of(number), [into])
    return bytes(into)


@pytest.mark.slow
def test_tenants_stay_apart_across_members(agent: SecuredAgent) -> None:
    seeds = f"--set=cluster.seeds={member_address(agent)}"
    third = SecuredAgent(agent.folder, *as_member(agent.folder), seeds, name="third")
    with third:
        with agent.connect("ann") as ann, third.connect("bob") as bob:
            ann.store(keys_of(7), [BLOCK])
            assert block_of(third, "ann", 7) == BLOCK
            assert bob.match(keys_of(7)) == 0
            bob.store(keys_of(7), [BLOCK[::-1]])
            ann.delete(keys_of(7))
        assert block_of(agent, "bob", 7) == BLOCK[::-1]
        third.end()


@pytest.mark.slow
def test_tenants_stay_apart_over_a_restart(tmp_path: Path) -> None:
    (tmp_path / "nvme").mkdir()
    nvme = {"directories": tmp_path / "nvme", "capacity_bytes": 16 << 20, "segment_bytes": 2 << 20}
    files = [f"--set=nvme.{name}={value}" for name, value in nvme.items()]
    blocks = {"ann": BLOCK, "bob": BLOCK[::-1]}
    with SecuredAgent(tmp_path, *files) as killed:
        for host, block in blocks.items():
            with killed.connect(host) as dpu:
                dpu.store(keys_of(8), [block], persistent=True)
    with SecuredAgent(tmp_path, *files) as again, again.connect("ann", "ann-other") as other:
        assert {host: block_of(again, host, 8) for host in blocks} == blocks
        assert other.match(keys_of(8)) == 0


@pytest.mark.slow
def test_events_beside_a_policy_cause_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with SecuredAgent(tmp_path, "--set=events.endpoint=ipc://events") as both:
        assert "KV events carry rewritten keys" in both.end()[2]


def test_a_host_is_no_member(agent: SecuredAgent) -> None:
    address = member_address(agent)
    with handshake(address, agent.folder / "root"):
        agent.await_record(identity=HOST + "root", action="MemberHandshake")
    with pytest.raises((ssl.SSLError, ConnectionError)):
        handshake(address, agent.folder / "agent", ssl.TLSVersion.TLSv1_2)
    agent.await_record(action="MemberHandshake", outcome="UNSUPPORTED_PROTOCOL")


@pytest.mark.slow
def test_a_list_of_ciphers_turns_the_older_tls_off(
    agent: SecuredAgent, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with handshake(agent.control, agent.folder / "ann", ssl.TLSVersion.TLSv1_2) as connection:
        assert connection.version() == "TLSv1.2"
    manual = (ROOT / "docs/reference/security.md").read_text()
    ((name, ciphers),) = re.findall(r"`(GRPC_SSL_CIPHER_SUITES)=(\S+)`", manual)
    monkeypatch.setenv(name, ciphers)
    strict = SecuredAgent(tmp_path)
    with strict:
        monkeypatch.undo()  # gRPC in this process must not read it
        with pytest.raises((ssl.SSLError, ConnectionError)):
            handshake(strict.control, tmp_path / "ann", ssl.TLSVersion.TLSv1_2)
        assert served_certificate(strict)
        with strict.client("root") as root:
            assert root.stats().sessions == 0


@pytest.mark.hard
@pytest.mark.slow
def test_rejected_packets_are_audited(agent: SecuredAgent) -> None:
    nic = re.findall(r"127\.0\.0\.1:\d+", agent.device)[0]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        for address in (nic, member_address(agent)):
            sender.sendto(bytes(100), parse_endpoint(address))
    agent.await_record(action="Receive", target="refused_messages_total")
    wait_until(lambda: len({each["target"] for each in agent.records(action="Receive")}) >= 2)
    assert agent.counters()["security_refused_packets"] >= 2
