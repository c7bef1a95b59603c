"""The PSP Security Protocol in transport mode, between a transport engine and its udp link.

A protected queue pair marks its frames with a flow label, which IPv4 does not send. The label
selects the key. The destination must not, because a peer can claim any endpoint as its own.

PSP leaves replays to the transport, but a PSN repeats after 2^24 packets. A receiver therefore
demands rising IVs. That costs little, since RC resends everything after a gap anyway.
"""

from __future__ import annotations

import numpy as np

from emulator.link import _psp_kernels as kernels
from emulator.link._psp_kernels import ASSOCIATION, LABEL_MASK, OVERHEAD_BYTES, PSP_COUNTERS
from emulator.link.calls import LinkCalls, calls_of
from emulator.link.mtu import HEADER_BYTES, interface_mtu_bytes, largest_mtu
from emulator.link.psp_cipher import PacketKey, fastest_key_maker
from emulator.link.psp_keys import MasterKeys, PspGrant
from emulator.wire.frames import Burst, Link
from kvlane.base.seams import Clock
from kvlane.kernels.native.calls import Callbacks
from kvlane.transport.verbs.records import new_records


def protected_mtu_bytes(host: str) -> int:
    """Return the largest path MTU whose PSP packets fit the interface that has this address."""
    return largest_mtu(interface_mtu_bytes(host), HEADER_BYTES + OVERHEAD_BYTES).nbytes


class PspLayer:
    """A ``LinkCover`` that protects some queue pairs. Its methods need the NIC's lock."""

    def __init__(self, max_qps: int, clock: Clock) -> None:
        self.masters = MasterKeys(max_qps, clock)
        self._make_key = fastest_key_maker()
        self._functions = kernels.SEND.address, kernels.RECEIVE.address
        self._keys: dict[int, list[PacketKey]] = {}
        self._table = new_records(ASSOCIATION, max_qps)
        self._ports = new_records(kernels.PSP_PORT, 1)
        self._port = self._ports[0]
        self._port.associations, self._port.index_mask = self._table.ctypes.data, max_qps - 1

    def cover(self, link: Link, tx: Burst, rx: Burst, callbacks: Callbacks) -> LinkCalls:
        """Return the functions that send ``tx`` and fill ``rx`` through this layer."""
        self._wire = Burst(len(tx.frames), len(tx.arena) + len(tx.frames) * OVERHEAD_BYTES)
        port, below = self._port, calls_of(link, (self._wire, rx), callbacks)
        port.wire, port.link_context = self._wire.address, below.context
        port.link_send, port.link_receive = below.send, below.receive
        # Only Python code delays frames, and its ``next_release`` ignores the context.
        return LinkCalls(int(self._ports.ctypes.data), *self._functions, below.next_release)

    def protect(self, qpn: int) -> bytes:
        """Refuse plain packets for a new queue pair; return its ``QpEndpoint.psp``."""
        index = qpn % len(self._table)
        grant = self.masters.grant(index)
        key = self._make_key(grant.key, False)
        self._keys[qpn] = [key]
        own = self._table[index]
        own.qpn, own.rx_spi = qpn, grant.spi
        own.rx_function, own.rx_handle = key.function, key.handle
        return grant.pack()

    def connect(self, qpn: int, remote_qpn: int, remote_psp: bytes) -> int:
        """Install the peer's key; return the flow label that the queue pair must send with."""
        grant = PspGrant.unpack(remote_psp)
        key = self._make_key(grant.key, True)
        own = self._table[qpn % len(self._table)]
        own.remote_qpn, own.tx_spi = remote_qpn, grant.spi
        own.tx_function, own.tx_handle = key.function, key.handle
        self._keys[qpn][1:] = [key]
        return qpn & LABEL_MASK

    def forget(self, qpn: int) -> None:
        """Free a destroyed queue pair's keys. Its unsent frames are dropped."""
        self._table[qpn % len(self._table)] = np.zeros((), ASSOCIATION)
        del self._keys[qpn]

    def counters(self) -> dict[str, int]:
        """Return the numbers of dropped packets, by cause."""
        return {f"link_psp_{name}": int(self._port[name]) for name in PSP_COUNTERS}
