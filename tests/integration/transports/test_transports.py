"""One agent serves all transports, and a session takes the first that moves data."""

import json
import signal
from contextlib import ExitStack, closing

import numpy as np
import pytest
from click.testing import CliRunner

import host_driver
from emulator.devices.config import FabricConfig
from emulator.pyverbs.loader import installed
from host_driver import DriverConfig, Namespace
from host_driver.connection import choice
from host_driver.control import ControlClient
from host_driver.integrations.agent_link import AgentLink
from kvlane.errors import (
    AgentUnreachableError,
    ConfigError,
    DeadlineError,
    PermissionDeniedError,
    TransferError,
)
from kvlane_tools.command_line.doctor import doctor
from kvlane_tools.command_line.status import status
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.driver.driver_calls import chain, payload
from tests.support.networks.tunnel import Tunnel
from tests.support.rdma.pyverbs_agent import agent_elsewhere
from tests.support.waiting import wait_until

ALL = "--set=device.transports=[shm,tcp,udp]"
PLAIN_TEXT = b"the tenant's secret block" * 100


@pytest.fixture(scope="module")
def agent():
    with AgentProcess(ALL, "--capacity=64MiB", "--workers=2") as started:
        yield started


@pytest.fixture
def tunnel(agent):
    with closing(Tunnel(agent.control)) as opened:
        yield opened


@pytest.fixture
def elsewhere(monkeypatch):
    monkeypatch.setattr(choice, "memory_domain", lambda: "another machine")


def connect(address, name="default", **settings):
    config = DriverConfig(**settings)
    return host_driver.connect_sync(address, namespace=Namespace(name=name), config=config)


def stats_of(agent):
    with closing(ControlClient(agent.control)) as client:
        return client.stats()


def flip_a_bit(data):
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ (len(data) > 4096)]) + data[middle + 1 :]


def test_each_transport_reads_what_each_other_has_stored(agent):
    with ExitStack() as undo:
        names = ["shm", "tcp", "udp"]
        hosts = [undo.enter_context(connect(agent.control, transports=name)) for name in names]
        assert [dpu.transport for dpu in hosts] == names
        for number, writer in enumerate(hosts):
            keys = chain(writer, 3, number)
            blocks = payload(3, 600_001, number)
            assert writer.store(keys, blocks).ok.all()
            for reader in hosts:
                assert reader.retrieve(keys, into := np.zeros_like(blocks)).ok.all()
                assert np.array_equal(into, blocks)


def test_a_local_engine_takes_shared_memory_and_says_so(agent, capsys):
    with closing(AgentLink(agent.control, Namespace(), deadline_ms=30_000)):
        assert "kvlane: blocks go over shm (the agent is on this" in capsys.readouterr().err


@pytest.mark.usefixtures("elsewhere")
def test_status_names_the_choice_of_a_remote_host_and_its_reason(agent):
    with connect(agent.control):
        shown = " ".join(CliRunner().invoke(status, [agent.control]).output.split())
    assert "over tcp 1 session (shm: the agent has another machine, container or user)" in shown


@pytest.mark.parametrize("options", [{"link": "udp"}, {"faults": "dup=0.01"}])
def test_a_hosts_named_link_or_faults_are_not_bypassed(agent, options):
    with connect(agent.control, device_options=options) as dpu:
        assert dpu.transport == "udp"
    with pytest.raises(ConfigError, match="allows only udp"):
        DriverConfig(device_options=options, transports="tcp")


def test_a_mistaken_option_is_refused_although_its_device_is_not_chosen(agent):
    with pytest.raises(ConfigError, match="lisen is an unknown key"):
        connect(agent.control, device_options={"lisen": "127.0.0.1:0"})
    with pytest.raises(ConfigError, match="takes rdma, and the agent serves shm, tcp, udp"):
        connect(agent.control, transports="rdma")


@pytest.mark.slow
def test_a_path_that_carries_only_small_packets_opens_no_session(agent, tunnel):
    tunnel.change = lambda data: data if len(data) < 1000 else b""
    with pytest.raises(AgentUnreachableError, match=f"host at 127.0.0.1 .* at {tunnel.address}"):
        connect(tunnel.address, transports="tcp", control_timeout_ms=2000)
    wait_until(lambda: stats_of(agent).sessions == 0)
    with connect(tunnel.address, transports="tcp,udp", control_timeout_ms=2000) as dpu:
        assert dpu.transport == "udp"


@pytest.mark.parametrize("call", ["store", "retrieve"])
def test_a_flipped_bit_fails_the_call_and_changes_no_block(agent, tunnel, call):
    blocks = payload(1, 100_000)
    with (
        connect(agent.control, call) as sound,
        connect(tunnel.address, call, transports="tcp") as dpu,
    ):
        keys = chain(dpu, 1)
        if call == "retrieve":
            sound.store(keys, blocks)
        tunnel.change = flip_a_bit
        with pytest.raises(TransferError):
            getattr(dpu, call)(keys, blocks.copy())
        assert sound.exist(keys).tolist() == [call == "retrieve"]


@pytest.mark.slow
@pytest.mark.hard
@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_frozen_agent_writes_nothing_after_the_calls_deadline(agent, transport):
    with connect(agent.control, "frozen", transports=transport, operation_timeout_ms=1000) as dpu:
        keys = chain(dpu, 4)
        with connect(agent.control, "frozen") as writer:
            writer.store(keys, payload(4, 1 << 20))
        dpu.register(into := np.zeros((4, 1 << 20), np.uint8))
        assert dpu.retrieve(keys, into).ok.all()
        agent.process.send_signal(signal.SIGSTOP)
        try:
            with pytest.raises(DeadlineError):
                wait_until(lambda: not dpu.retrieve(keys, into).ok.all())  # it stops soon
            into[:] = 0
        finally:
            agent.process.send_signal(signal.SIGCONT)
    wait_until(lambda: (stats := stats_of(agent)).sessions + stats.store.pinned == 0)
    assert not into.any()


@pytest.mark.slow
@pytest.mark.hard
@pytest.mark.parametrize("data_path", ["psp", "plain"])
def test_tls_encrypts_tcp_and_no_transport_avoids_its_rules(tmp_path, data_path):
    quota = "--set=tenants.bob={stored_bytes: 16KiB}"
    with (
        SecuredAgent(tmp_path, quota, f"--set=security.data_path={data_path}") as agent,
        closing(Tunnel(agent.control)) as tunnel,
    ):
        seen = bytearray()
        tunnel.change = lambda data: seen.extend(data) or data
        agent.control = tunnel.address
        with agent.connect("bob", transports="tcp", data_path=data_path) as dpu:
            keys = chain(dpu, 32)
            assert dpu.store(keys[:1], [PLAIN_TEXT]).ok.all()
            assert dpu.retrieve(keys[:1], [into := bytearray(len(PLAIN_TEXT))]).ok.all()
            assert into == PLAIN_TEXT
            with pytest.raises(host_driver.errors.OverQuotaError):
                dpu.store(keys, payload(32, 4096))
            with pytest.raises(PermissionDeniedError):
                dpu.delete(keys)
        assert len(seen) > 2 * len(PLAIN_TEXT)
        assert PLAIN_TEXT[:16] not in seen
        assert keys[0] not in seen
        with pytest.raises(PermissionDeniedError, match="refuses plain"):
            agent.connect("bob", verbs="tcp", data_path="plain")
        with pytest.raises(host_driver.errors.VerbsError, match="and not shm"):
            agent.connect("bob", device_options={"link": "pcie"})


@pytest.mark.slow
@pytest.mark.usefixtures("elsewhere")
def test_a_shared_directory_gives_shared_memory_beside_tls(tmp_path):
    (folder := tmp_path / "shared").mkdir()
    with SecuredAgent(tmp_path, ALL, f"--set=device.shared_directory={folder}") as agent:
        with agent.connect("bob") as dpu:
            assert dpu.transport == "shm"
            keys = chain(dpu, 1)
            assert dpu.store(keys, [PLAIN_TEXT]).ok.all()
            with pytest.raises(PermissionDeniedError):
                dpu.delete(keys)
        with pytest.raises(PermissionDeniedError, match="refuses plain"):
            agent.connect("bob", verbs="tcp", data_path="plain")


@pytest.mark.slow
@pytest.mark.usefixtures("elsewhere")
def test_a_step_down_from_rdma_is_a_condition_and_can_be_forbidden():
    with agent_elsewhere() as agent:
        with connect(agent.control) as dpu:
            assert dpu.transport == "tcp"
            assert dpu.store(chain(dpu, 1), [PLAIN_TEXT]).ok.all()
            wait_until(lambda: "rdma: " in stats_of(agent).conditions.get("rdma_not_used", ""))
        with pytest.raises(host_driver.errors.KvlaneError, match=r"RDMA|libibverbs"):
            connect(agent.control, transports="rdma")
        with installed(FabricConfig()), connect(agent.control, verbs="pyverbs") as dpu:
            assert dpu.transport == "rdma"
            wait_until(lambda: not stats_of(agent).conditions)


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_a_fallback_connection_returns_after_a_kill_of_its_agent(address, transport):
    config = DriverConfig(transports=transport)
    fallback = host_driver.FallbackConfig(heartbeat_ms=50, missed_beats=600, good_beats=1)
    with host_driver.connect_sync_with_fallback(address, config=config, fallback=fallback) as dpu:
        for number in range(2):
            wait_until(lambda: not dpu.transport)
            keys = chain(dpu, 1, number)
            assert dpu.store(keys, [PLAIN_TEXT]).ok.all()
            with AgentProcess(ALL, f"--listen={address}"), connect(address) as other:
                wait_until(lambda: dpu.transport == transport)
                assert other.retrieve(keys, [into := bytearray(len(PLAIN_TEXT))]).ok.all()
                assert into == PLAIN_TEXT


@pytest.mark.slow
def test_doctor_probes_each_transport_and_stores_nothing(agent, tunnel):
    stored = stats_of(agent).store.stored
    tunnel.change = flip_a_bit
    result = CliRunner().invoke(doctor, ["--target", tunnel.address, "--json"])
    found = {each["check"]: each for each in json.loads(result.stdout)}
    assert [found[name]["level"] for name in ("shm", "tcp", "udp")] == ["ok", "note", "ok"]
    assert "round trip" in found["udp"]["found"]
    assert tunnel.address in found["tcp"]["found"]
    assert found["transport"]["found"] == "this host takes shm"
    assert stats_of(agent).store.stored == stored
