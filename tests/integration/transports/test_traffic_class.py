"""``traffic_class`` marks the packets of both backends, and those between members."""

from __future__ import annotations

import socket
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

from dpu_agent.cluster.fetching.opening import open_resources
from dpu_agent.config import AgentConfig
from dpu_agent.security.cluster_key_file import add_key
from emulator.devices.config import FabricConfig
from emulator.pyverbs.loader import installed
from host_driver import DriverConfig, connect_sync
from host_driver.connection import data_path
from kvlane.base.settings.config import load_mapping
from kvlane.errors import ConfigError
from kvlane.transport.verbs.backends import open_device
from kvlane.transport.verbs.enums import WrOpcode
from kvlane.transport.verbs.protocols import Device, QpOptions
from tests.support.agent_process import AgentProcess
from tests.support.networks.tshark import needs_tshark, packet_fields
from tests.support.rdma.verbs_backends import PATIENCE_S, Pair


def dscp_on_the_wire(device: Device, options: QpOptions | None = None) -> int:
    """The DSCP that Linux sees on a packet of an emulated NIC."""
    with socket.socket(type=socket.SOCK_DGRAM) as peer:
        peer.setsockopt(socket.IPPROTO_IP, socket.IP_RECVTOS, 1)
        peer.bind(("127.0.0.1", 0))
        peer.settimeout(PATIENCE_S)
        pair = Pair(device, options)
        pair.near.connect(replace(pair.far.endpoint, udp_port=peer.getsockname()[1]))
        pair.near.post_send(pair.sends(length=8))
        _, ((_, _, tos),), _, _ = peer.recvmsg(2048, 64)
    return tos[0] >> 2


@needs_tshark
@pytest.mark.parametrize("backend", ["emulator", "pyverbs"])
def test_requests_and_answers_carry_the_dscp(backend: str, tmp_path: Path) -> None:
    capture = tmp_path / "packets.pcapng"
    pcap = {"pcap": str(capture)}
    own, fabric = (pcap, {}) if backend == "emulator" else ({}, pcap)
    with (
        installed(FabricConfig(addressing="ipv4", **fabric)),
        closing(open_device(backend, {"traffic_class": 106, **own})) as device,
    ):
        pair = Pair(device).connect()
        for opcode in (WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ):
            pair.near.post_send(pair.sends(opcode=opcode, length=8))
            pair.completions(1)
    packets = packet_fields(capture, ("infiniband.bth.opcode", "ip.dsfield.dscp"), "infiniband")
    # WRITE, READ, its response, and ACK.
    assert {tuple(packet.values()) for packet in packets} == {
        (opcode, "26") for opcode in ("10", "12", "16", "17")
    }


@pytest.mark.parametrize("protected", [False, True])
def test_linux_sees_the_dscp_also_with_encryption(protected: bool) -> None:
    with closing(open_device("emulator", {"traffic_class": 104})) as device:
        assert dscp_on_the_wire(device, QpOptions(protected=protected)) == 26


@pytest.mark.parametrize(
    ("of_members", "dscp"), [({}, 26), ({"mtu_bytes": 1024}, 26), ({"traffic_class": 32}, 8)]
)
def test_members_use_the_class_of_the_agent_or_their_own(
    of_members: dict[str, int], dscp: int, tmp_path: Path
) -> None:
    add_key(key_file := tmp_path / "key")
    cluster = {"listen": "127.0.0.1:0", "key_file": str(key_file), "device_options": of_members}
    settings = {"device": {"options": {"traffic_class": 104}}, "cluster": cluster}
    with ExitStack() as undo:
        member = open_resources(load_mapping(AgentConfig, settings, "test"), undo).devices["udp"]
        assert (dscp_on_the_wire(member.fetching), dscp_on_the_wire(member.sending)) == (dscp, dscp)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "dscp"),
    [({}, 26), ({"link": "udp"}, 26), ({"traffic_class": 0}, 0), ({"traffic_class": 32}, 8)],
)
def test_a_host_takes_the_class_of_the_agent_or_its_own(own, dscp, monkeypatch):
    asked = []

    def noted(verbs, options):
        asked.append((verbs, options))
        return open_device(verbs, options)

    monkeypatch.setattr(data_path, "open_device", noted)
    with AgentProcess("--set=device.options.traffic_class=104") as agent:
        for config in DriverConfig(device_options=own), DriverConfig(transports="tcp"):
            connect_sync(agent.control, config=config).close()
    with closing(open_device(*asked[0])) as device:
        assert dscp_on_the_wire(device) == dscp
    assert asked[1] == ("tcp", {})


@pytest.mark.parametrize(
    ("backend", "options", "told"),
    [
        ("emulator", {"traffic_class": 256}, "traffic_class.*255"),
        ("pyverbs", {"traffic_class": -1}, "traffic_class.*255"),
        ("emulator", {"traffic_class": 104, "link": "pcie"}, "the pcie link has no packets"),
    ],
)
def test_a_class_that_cannot_be_sent_is_refused(
    backend: str, options: dict[str, object], told: str
) -> None:
    with pytest.raises(ConfigError, match=told):
        open_device(backend, options)
