"""PyPI's initiator ``nvmeof`` and tshark judge the NVMe over Fabrics target."""

import socket
import sys

import pytest
from scapy.layers.inet import IP, TCP
from scapy.utils import wrpcap

from kvlane_tools.nvme_host import NvmeCommand, NvmeHost
from kvlane_tools.nvme_host.host import execute
from tests.support.networks.tshark import needs_tshark, packet_fields

pytestmark = pytest.mark.slow

INITIATOR = """
import struct, sys
import nvmeof
from nvmeof import protocol

def run(opcode, nbytes=0):
    command = bytearray(64)
    struct.pack_into("<BBxxI3s", command, 0, opcode, 0x40, 1, b"key")
    struct.pack_into("<II", command, 40, nbytes, 3)
    if nbytes:
        protocol.set_keyed_sgl(command, buffer, nbytes)
    try:
        return controller.io.execute(command).result
    except protocol.NVMeStatusError as error:
        return hex(error.completion.status_code)

with nvmeof.Controller("127.0.0.1", sys.argv[2], port=sys.argv[1]) as controller:
    with controller.allocate(20000) as buffer:
        buffer.write(value := bytes(range(250)) * 80)
        print(run(0x14), run(0x01, 20000), run(0x14))
        buffer.write(bytes(20000))
        print(run(0x02, 20000), buffer.read() == value, run(0x06, 4096), buffer.read(9))
        print(run(0x10), run(0x02, 20000))
"""


@needs_tshark
def test_an_outside_initiator_uses_every_command_over_rdma(kvlane_nvmeof, rdma_devices):
    port, capture = kvlane_nvmeof.rdma.rpartition(":")[2], rdma_devices[0].start_capture()
    said = rdma_devices.run(sys.executable, "-c", INITIATOR, port, kvlane_nvmeof.nqn).output
    assert said.splitlines() == [
        "0x87 0 0",
        r"20000 True 0 b'\x01\x00\x00\x00\x03\x00key'",
        "0 0x87",
    ]
    rdma_devices[0].stop_capture()
    decoded = ("-o", f"nvme-rdma.subsystem_ports:{port}")
    assert len(packet_fields(capture, ("frame.number",), "nvme-rdma", decoded)) > 20
    assert packet_fields(capture, ("frame.number",), "_ws.malformed", decoded) == []


class RecordedSocket(socket.socket):
    """Notes the bytes of both directions as TCP packets."""

    def note(self, data, is_sent):
        ports = self.getsockname()[1], 4420
        source, destination = ports if is_sent else ports[::-1]
        counts = self.counts[is_sent], self.counts[not is_sent]
        header = TCP(sport=source, dport=destination, flags="PA", seq=counts[0], ack=counts[1])
        self.packets.append(IP() / header / data)
        self.counts[is_sent] += len(data)

    def sendmsg(self, parts):
        self.sendall(data := b"".join(parts))
        self.note(data, True)
        return len(data)

    def recv_into(self, space):
        self.note(bytes(space[: (nbytes := super().recv_into(space))]), False)
        return nbytes


@needs_tshark
def test_tshark_reads_every_pdu_over_tcp_and_finds_the_digests_right(
    kvlane_nvmeof, tmp_path, monkeypatch
):
    packets, connect = [], socket.create_connection

    def recorded(*arguments):
        stream = RecordedSocket(fileno=connect(*arguments).detach())
        stream.settimeout(60)
        stream.packets, stream.counts = packets, [1, 1]
        return stream

    monkeypatch.setattr(socket, "create_connection", recorded)
    with NvmeHost(kvlane_nvmeof.tcp, digests=True) as host:
        execute(host.admin, NvmeCommand(0x06, dword10=1), nbytes=4096)
        host.store(b"key", bytes(20_000))
        assert (host.retrieve(b"key")[1], host.delete(b"key")) == (20_000, True)
    wrpcap(str(capture := tmp_path / "tcp.pcap"), packets)
    checks = ("-o", "nvme-tcp.check_hdgst:TRUE", "-o", "nvme-tcp.check_ddgst:TRUE")
    fields = ("nvme-tcp.type", "nvme-tcp.hdgst.status", "nvme-tcp.ddgst.status")
    rows = packet_fields(capture, fields, "nvme-tcp && tcp.srcport == 4420", checks)
    assert {row[fields[0]] for row in rows} == {"1", "5", "7", "9"}
    assert {row[name] for row in rows for name in fields[1:]} == {"", "1"}
    assert packet_fields(capture, ("frame.number",), "_ws.malformed", checks) == []
