"""Queue pairs on udp devices, whose packets a test can take off the wire and send again."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager

from emulator.backend import EmulatedDevice
from emulator.nic.options import NicOptions
from kvlane.base.settings.config import load_mapping
from kvlane.transport.verbs.enums import AccessFlags, SendFlags, WcStatus, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from kvlane.transport.verbs.records import SEND_WR, WC, new_records

ALL_ACCESS = AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_READ | AccessFlags.REMOTE_WRITE
MEMORY_BYTES = 1 << 19


class UdpEnd:
    """A queue pair with its memory. By default no timer resends its packets."""

    def __init__(self, device: EmulatedDevice, protected: bool = True, timer: int = 0) -> None:
        self.device = device
        self.cq = device.create_cq(64)
        self.qp = device.create_qp(self.cq, QpOptions(protected=protected, ack_timeout_code=timer))
        self.memory = device.alloc(MEMORY_BYTES)
        self.region = device.register(self.memory, ALL_ACCESS)

    def join(self, peer: UdpEnd) -> tuple[UdpEnd, UdpEnd]:
        """Connect both ends and return them."""
        self.qp.connect(peer.qp.endpoint)
        peer.qp.connect(self.qp.endpoint)
        return self, peer

    def post(self, peer: UdpEnd, nbytes: int, **fields: int) -> None:
        """Post a WRITE to the peer's memory; ``fields`` change the request."""
        request = new_records(SEND_WR, 1)
        request.opcode, request.send_flags = WrOpcode.RDMA_WRITE, SendFlags.SIGNALED
        request.local_addr, request.lkey = self.region.addr, self.region.lkey
        request.remote_addr, request.rkey = peer.region.addr, peer.region.rkey
        for name, value in {"length": nbytes, **fields}.items():
            request[name] = value
        self.qp.post_send(request)

    def move(self, peer: UdpEnd, nbytes: int, **fields: int) -> WcStatus:
        """Post a request, and drive both devices until it completes."""
        self.post(peer, nbytes, **fields)
        done = new_records(WC, 1)
        while not self.cq.poll(done):
            if not peer.device.progress() | self.device.progress():
                self.device.wait(1)
        return WcStatus(int(done[0].status))

    def _socket(self) -> socket.socket:
        return socket.fromfd(self.device._nic.link.fileno(), socket.AF_INET, socket.SOCK_DGRAM)

    def _await_packet(self) -> None:
        waiting = select.poll()
        waiting.register(self.device._nic.link.fileno(), select.POLLIN)
        assert waiting.poll(30_000)

    def take_packet(self) -> bytes:
        """Take the next datagram before this end's NIC sees it."""
        self._await_packet()
        with self._socket() as own:
            return own.recv(1 << 16)

    def deliver(self, peer: UdpEnd, packet: bytes) -> None:
        """Send a datagram from this end's socket, and let the peer's NIC process it."""
        with self._socket() as own:
            own.sendto(packet, ("127.0.0.1", peer.qp.endpoint.udp_port))
        peer._await_packet()
        peer.device.progress()

    def drops(self) -> dict[str, int]:
        """Return the PSP counters that are not 0, without their prefix."""
        counters, prefix = self.device.counters().items(), "link_psp_"
        return {name.removeprefix(prefix): n for name, n in counters if n and prefix in name}


@contextmanager
def udp_ends(
    protected: bool = True, timer: int = 0, **options: object
) -> Iterator[tuple[UdpEnd, UdpEnd]]:
    """Yield connected ends on two devices. ``options`` are those of the first."""
    common = {"link": "udp", "listen": "127.0.0.1:0", "seed": 1}
    near, far = (load_mapping(NicOptions, common | more, where="test") for more in (options, {}))
    with closing(EmulatedDevice(near)) as first, closing(EmulatedDevice(far)) as second:
        yield UdpEnd(first, protected, timer).join(UdpEnd(second, protected, timer))
