"""The Scapy layers agree with our codecs, with Scapy's own RoCE, and with a running NIC."""

from __future__ import annotations

import random
import socket
from contextlib import closing
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest
from scapy.contrib import roce as theirs
from scapy.layers.inet import IP, UDP
from scapy.layers.inet6 import IPv6
from scapy.layers.l2 import Ether
from scapy.layers.vxlan import VXLAN
from scapy.utils import wrpcap

from emulator import scapy as ours
from emulator.backend import open_device
from emulator.scapy import AETH, BTH, RETH, CommandCapsule, ResponseCapsule, dissect
from emulator.scapy.roce import LAYERS
from emulator.wire.bth import Bth
from emulator.wire.icrc import icrc
from emulator.wire.mad import MadHeader
from emulator.wire.opcode import Opcode
from emulator.wire.packet import RocePacket, emit_icrc, pad_count
from kvlane import capsule
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.protocols import QpOptions
from kvlane_tools.testing.agents import AgentUnderTest
from kvlane_tools.testing.workspace import FixtureWorkspace

OVER_IPV4 = IP(src="127.0.0.1", dst="127.0.0.1", id=0, flags="DF")


@pytest.mark.slow
@pytest.mark.parametrize("ip", [OVER_IPV4, IPv6(src="::1", dst="::1", fl=5)], ids=["4", "6"])
@pytest.mark.parametrize("opcode", list(Opcode))
def test_every_opcode_has_the_bytes_of_our_codecs(opcode: Opcode, ip: IP) -> None:
    rng = random.Random(int(opcode))
    payload = rng.randbytes(16 + opcode % 4) if opcode.traits.has_payload else b""
    bits = {name: rng.getrandbits(1) for name in ("solicited", "fecn", "becn", "ack_request")}
    base = Bth(int(opcode), 77, rng.getrandbits(24), pad_count(len(payload)), **bits)
    noise = bytes(rng.getrandbits(7) for _ in range(28))
    headers = tuple(kind.parse(noise) for kind in opcode.traits.extensions)
    packet = ip / UDP() / BTH(opcode=opcode.name, dest_qp=77, psn=base.psn, **bits)
    for header in headers:
        packet /= LAYERS[type(header)](**asdict(header))
    data, body = bytes(packet / payload), RocePacket(base, headers, payload).emit()
    below = data[: len(ip) + 8]
    assert data == below + body + emit_icrc(icrc(below, body))
    read = dissect(data)
    for header in base, *headers:
        layer = read[LAYERS.get(type(header), BTH)]
        assert {name: layer.getfieldval(name) for name in asdict(header)} == asdict(header)
    assert (bytes(layer.payload), bytes(read)) == (payload, data)
    assert read[BTH].has_valid_icrc()
    read.psn ^= 1
    assert not read[BTH].has_valid_icrc()
    del read[BTH].icrc
    assert dissect(bytes(read))[BTH].has_valid_icrc()


def test_scapy_keeps_its_own_layers_until_ours_are_bound() -> None:
    below = OVER_IPV4 / UDP(sport=50000, dport=4791)
    data = bytes(below / theirs.cnp(9))
    assert bytes(below / BTH(dest_qp=9, migreq=0) / ours.CNP()) == data
    assert ours.CNP in dissect(data)
    ours.bind()
    try:
        assert type(IP(data)[2]) is BTH
    finally:
        ours.unbind()
    assert type(IP(data)[2]) is theirs.BTH


def test_a_mad_is_read_from_an_ethernet_capture_with_a_trailer(tmp_path: Path) -> None:
    ether = Ether(src="02:00:00:00:00:01", dst="02:00:00:00:00:02")
    packet = ether / OVER_IPV4 / UDP() / BTH(opcode="UD_SEND_ONLY", dest_qp=1) / ours.DETH()
    data = bytes(packet / MadHeader(7, 2, 0x10).emit_with(b"")) + b"tail"
    wrpcap(str(tmp_path / "mad.pcap"), [data], linktype=1)
    (read,) = ours.read_capture(tmp_path / "mad.pcap")
    assert (read[ours.MAD].attribute_id, bytes(read)) == (0x10, data)
    assert read[BTH].has_valid_icrc()


@pytest.mark.slow
def test_damaged_packets_keep_their_bytes() -> None:
    rng = random.Random(1)
    command = CommandCapsule(keys=[b"k"], descriptors=[ours.CapsuleDescriptor()])
    for layer in command, ResponseCapsule(statuses=[0, 2]):
        for length in range(len(whole := bytes(BTH() / layer))):
            damaged = bytearray(whole)
            damaged[rng.randrange(30)] = rng.randrange(32)
            data = bytes(OVER_IPV4 / UDP(sport=50000, dport=4791) / bytes(damaged[: length + 1]))
            assert bytes(read := dissect(data)) == data
            assert len([*ours.capsules_of([read])]) <= 1


def test_crafted_capsules_parse() -> None:
    place = ours.CapsuleDescriptor(addr=1 << 40, rkey=7, length=9)
    crafted = CommandCapsule(
        opcode="STORE", flags="CHECKSUM", keys=[b"k" * 32], descriptors=[place]
    )
    command = capsule.parse_command(np.frombuffer(bytes(crafted), np.uint8))
    assert (command.opcode, command.flags, command.keys.tobytes()) == (1, 1, b"k" * 32)
    assert command.descriptors.tolist() == [(1 << 40, 7, 9, 0, 0)]
    answer = bytes(ResponseCapsule(statuses=["OK", "NOT_FOUND"]))
    assert capsule.parse_response(np.frombuffer(answer, np.uint8)).results.tolist() == [0, 2]
    with pytest.raises(capsule.CapsuleError, match="header says 5 bytes"):
        capsule.parse_command(np.frombuffer(bytes(CommandCapsule(keys=[b""], length=5)), np.uint8))


@pytest.mark.slow
def test_the_capture_of_an_agent_shows_its_capsules(tmp_path: Path) -> None:
    keys = [bytes([number]) * 32 for number in range(110)]
    with closing(FixtureWorkspace(tmp_path)) as workspace:
        agent = AgentUnderTest(workspace, mtu=1024)
        host = agent.connect()
        host.store(keys[:1], [b"block"])
        host.exist(keys)
        host.match(keys[:1])  # its answer shows that the capture has the earlier ones
        packets = ours.read_capture(agent.capture)
    assert all(each[BTH].has_valid_icrc() and bytes(each) == each.original for each in packets)
    found = {(type(each), each.sprintf("%opcode%")): each for each in ours.capsules_of(packets)}
    assert found[CommandCapsule, "STORE"].descriptors[0].length == 5
    assert found[ResponseCapsule, "STORE"].results[0].length == 5
    assert found[CommandCapsule, "EXIST"].keys == keys
    assert found[ResponseCapsule, "EXIST"].statuses == [0] + [2] * 109
    assert any("CommandCapsule STORE" in each.summary() for each in packets)
    assert all("icrc" in each.show(dump=True) for each in packets)


def test_a_nic_obeys_a_crafted_write_unless_its_icrc_is_wrong() -> None:
    with closing(open_device({})) as nic, socket.socket(type=socket.SOCK_DGRAM) as peer:
        peer.bind(("127.0.0.1", 0))
        peer.settimeout(60)
        port, memory = peer.getsockname()[1], nic.alloc(5)
        region = nic.register(memory, AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_WRITE)
        qp = nic.create_qp(nic.create_cq(4), QpOptions())
        qp.connect(replace(qp.endpoint, udp_port=port, qp_num=9, psn=0))
        for text, crc in (b"wrong", 1), (b"hello", None):
            packet = OVER_IPV4 / UDP(sport=port, dport=qp.endpoint.udp_port)
            packet /= BTH(opcode="RC_RDMA_WRITE_ONLY", dest_qp=qp.handle, ack_request=1, icrc=crc)
            packet /= RETH(virtual_address=region.addr, rkey=region.rkey, dma_length=5) / text
            peer.sendto(bytes(packet[BTH]), ("127.0.0.1", packet.dport))
        for _ in range(600):
            if not nic.progress() and memory.any():
                break
            nic.wait(100)
        assert memory.tobytes() == b"hello"
        answer = BTH(peer.recv(100))
    assert (answer.opcode, answer.dest_qp, answer[AETH].msn) == (Opcode.RC_ACKNOWLEDGE, 9, 1)


@pytest.mark.parametrize("is_tunnelled", [False, True])
def test_a_capture_of_any_snap_length_keeps_its_bytes_and_whole_headers(tmp_path, is_tunnelled):
    write = BTH(opcode="RC_RDMA_WRITE_ONLY", psn=9) / RETH(rkey=7, dma_length=21) / (b"k" * 21)
    ends = {"src": "02:00:00:00:00:01", "dst": "02:00:00:00:00:02"}
    frame = Ether(**ends) / OVER_IPV4 / UDP() / write
    if is_tunnelled:
        frame = Ether(**ends) / OVER_IPV4 / UDP(dport=4789) / VXLAN() / frame
    data = bytes(frame)
    start = len(data) - len(bytes(write))
    cuts = [data[:length] for length in range(start + 12, len(data) + 1)]
    wrpcap(str(path := tmp_path / "cut.pcap"), cuts, linktype=1)
    for cut, packet in zip(cuts, ours.read_capture(path), strict=True):
        base = packet[BTH]
        assert (base.psn, base.cut_bytes) == (9, len(data) - len(cut))
        assert base.has_valid_icrc() is (True if cut == data else None)
        assert bytes(packet.copy()) == cut
        assert (RETH in packet) == (len(cut) >= start + 28)
        assert RETH not in packet or bytes(packet[RETH].payload) == cut[start + 28 :][:21]
