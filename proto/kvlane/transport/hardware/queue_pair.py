"""An RC queue pair."""

from __future__ import annotations

import threading
from contextlib import ExitStack, suppress
from dataclasses import replace
from ipaddress import IPv6Address
from typing import Any

from kvlane.errors import VerbsError
from kvlane.limits import GID_BYTES, ROCE_V2_UDP_PORT
from kvlane.transport.hardware import connecting, libibverbs, pointers
from kvlane.transport.hardware.abi import QP_STATE_MASK
from kvlane.transport.hardware.compiled_verbs import CompiledVerbs
from kvlane.transport.hardware.completion_queue import HardwareCq
from kvlane.transport.hardware.core import DeviceCore
from kvlane.transport.hardware.destroying import destroy
from kvlane.transport.hardware.failures import CONNECTING, CREATING, WORKING, failing
from kvlane.transport.hardware.gids import address_text
from kvlane.transport.hardware.selection import ChosenPort, gid_at, row_now
from kvlane.transport.verbs.enums import QpState, QpType
from kvlane.transport.verbs.protocols import QpEndpoint, QpOptions, require_same_protection
from kvlane.transport.verbs.records import RecordArray


class HardwareQp:
    """A reliable connected queue pair. Creating and connecting it do not stop the data path."""

    def __init__(
        self,
        core: DeviceCore,
        verbs: CompiledVerbs,
        port: ChosenPort,
        pd: Any,
        cq: HardwareCq,
        options: QpOptions,
    ) -> None:
        self._core, self._verbs = core, verbs
        self._port = port
        self._cq = cq
        self._options = options
        self._connecting = threading.RLock()
        self._is_open = True
        depths = f"{options.max_send_wr} sends and {options.max_recv_wr} receives"
        doing = f"creating a queue pair of {depths}"
        with failing(core.binding, doing, CREATING), ExitStack() as undo:
            self._qp = self._created(pd)
            undo.callback(self._qp.close)
            pointer = pointers.qp_of(self._qp, cq.pointer)
            self._record = verbs.add_qp(pointer, options.max_send_wr, options.max_recv_wr)
            undo.pop_all()
        self._record.on_refusal = self._end
        self.handle = self._record.handle
        self.endpoint = connecting.endpoint_of(port, int(self._qp.qp_num))
        cq.queue_pairs += 1

    def _created(self, pd: Any) -> Any:
        """A queue pair of the binding in INIT."""
        options, names = self._options, self._core.binding.qp
        cap = names.QPCap(options.max_send_wr, options.max_recv_wr, 1, 1, 0)
        init = names.QPInitAttr(
            qp_type=int(QpType.RC), scq=self._cq.cq, rcq=self._cq.cq, cap=cap, sq_sig_all=0
        )
        return names.QP(pd, init, connecting.first_attributes(names, self._port))

    @property
    def state(self) -> QpState:
        """The state, queried from the device because pyverbs' cached state never becomes ERR."""
        with self._core.lock:
            if not self._core.has(self):
                return QpState.RESET
            with failing(self._core.binding, "querying a queue pair", WORKING):
                attributes, _ = self._qp.query(QP_STATE_MASK)
            return QpState(int(attributes.qp_state))

    def answer_from(self, gid_index: int, psn: int) -> None:
        """Take the address and the first PSN that the connection manager has agreed on."""
        with self._core.lock:
            gid = gid_at(self._core.binding, self._port, gid_index)
        self._port = replace(self._port, gid=gid)
        self.endpoint = replace(self.endpoint, gid=gid.address.packed, psn=psn)

    def connect(self, remote: QpEndpoint) -> None:
        """Move the queue pair from INIT to RTS."""
        require_same_protection(self.endpoint, remote)
        peer = _peer_address(remote, self._port)
        binding, port, psn = self._core.binding, self._port, self.endpoint.psn
        names = libibverbs if binding.keeps_gil else binding.qp
        attributes = connecting.peer_attributes(names, port, self._options, psn, remote)
        whither = f"{address_text(peer)} from {address_text(self._port.gid.address)}"
        qp = self._qp
        if binding.keeps_gil:
            pointer = int(self._record.fields.pointer)
            qp = libibverbs.BorrowedQp(pointer, binding.function("ibv_modify_qp"))
        with self._connecting:
            if not (self._is_open and self._core.has(self)):
                raise VerbsError("the queue pair is closed")
            attributes.ah_attr = self._path_to(peer, remote.lid)
            for step in ("to_rtr", "to_rts"):
                doing = f"connecting to {whither} ({step})"
                with failing(binding, doing, CONNECTING):
                    getattr(qp, step)(attributes)
            self._record.fields.is_connected = 1

    def _path_to(self, peer: IPv6Address, lid: int) -> Any:
        binding, port = self._core.binding, self._port
        names = libibverbs if binding.keeps_gil else binding.addr
        return connecting.path_to(names, port, row_now(binding, port).index, peer, lid)

    def post_recv(self, requests: RecordArray) -> None:
        """Post receives."""
        self._verbs.post_recv(self._record, requests)

    def post_send(self, requests: RecordArray) -> None:
        """Post sends."""
        self._verbs.post_send(self._record, requests)

    def rouse_peer(self) -> None:
        """Do nothing: hardware does not sleep."""

    def _end(self) -> None:
        """Move to ERR after a refused batch, of which the device may have taken a part."""
        self._give_up(QpState.ERR)

    def _give_up(self, state: QpState) -> None:
        """End the posted requests: ERR flushes them, and RESET drops them."""
        binding = self._core.binding
        with self._core.lock, suppress(binding.error):
            self._qp.modify(binding.qp.QPAttr(qp_state=int(state)), QP_STATE_MASK)

    def close(self) -> None:
        """Destroy the queue pair; its requests access no memory afterwards."""
        with self._verbs.lock, self._core.lock:
            if not self._core.has(self):
                return
            self._verbs.remove(self._record)
            with self._connecting:
                self._is_open = False
                self._give_up(QpState.RESET)  # unfinished transfers are meant to be lost
                destroy(self._core.binding, "destroying a queue pair", self._qp)
            self._cq.queue_pairs -= 1
            self._core.forget(self)


def _peer_address(remote: QpEndpoint, port: ChosenPort) -> IPv6Address:
    """The peer's address; ``VerbsError`` for one that hardware cannot reach from a port."""
    if len(remote.gid) != GID_BYTES:
        raise VerbsError(f"the peer's GID has {len(remote.gid)} bytes; a GID has {GID_BYTES}")
    if bool(remote.lid) != bool(port.lid):
        layers = ("InfiniBand", "Ethernet") if port.lid else ("Ethernet", "InfiniBand")
        raise VerbsError(
            f"{port.name} port {port.number} is {layers[0]}, and the peer's port {layers[1]}; name "
            f"a device of the same link layer at both ends"
        )
    peer = IPv6Address(remote.gid)
    own = port.gid.address
    if remote.udp_port != ROCE_V2_UDP_PORT:
        raise VerbsError(
            f"the peer's NIC receives at UDP port {remote.udp_port}, and an RDMA device sends to "
            f"{ROCE_V2_UDP_PORT} only; have an emulated NIC listen there "
            f"(listen: {address_text(peer)}:{ROCE_V2_UDP_PORT})"
        )
    if (peer.ipv4_mapped is None) != (own.ipv4_mapped is None):
        raise VerbsError(
            f"the peer's address is {address_text(peer)} and this end's {address_text(own)}: one "
            f"is IPv4, the other IPv6; give both ports an address of the same family, and leave "
            f"gid_index at auto"
        )
    return peer
