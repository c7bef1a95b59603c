"""The attributes that take an RC queue pair to INIT, and from there to its peer.

``names`` is the module of a binding that has the classes.
"""

from __future__ import annotations

import secrets
from ipaddress import IPv6Address
from typing import Any

from kvlane.errors import VerbsError
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.hardware.selection import ChosenPort
from kvlane.transport.verbs.enums import AccessFlags, Mtu
from kvlane.transport.verbs.protocols import QpEndpoint, QpOptions
from kvlane.transport.verbs.routes import SUBNET_PREFIX_BYTES

_PSN_BITS = 24
_HOP_LIMIT = 64
"""pyverbs' own default is 1, with which the first router drops the packet."""
_ACCESS = int(AccessFlags.REMOTE_READ | AccessFlags.REMOTE_WRITE)


def first_attributes(names: Any, port: ChosenPort) -> Any:
    """Return the attributes for INIT."""
    attributes = names.QPAttr(port_num=port.number)
    attributes.pkey_index = port.options.pkey_index if port.lid else 0
    attributes.qp_access_flags = _ACCESS
    return attributes


def peer_attributes(
    names: Any, port: ChosenPort, options: QpOptions, own_psn: int, remote: QpEndpoint
) -> Any:
    """Return the attributes for RTR and RTS, without the path."""
    attributes = names.QPAttr()
    attributes.port_num = port.number
    attributes.qp_access_flags = _ACCESS
    attributes.path_mtu = int(_common_mtu(port.mtu_bytes, remote.mtu_bytes))
    attributes.dest_qp_num = remote.qp_num
    attributes.rq_psn = remote.psn
    attributes.sq_psn = own_psn
    attributes.max_rd_atomic = attributes.max_dest_rd_atomic = options.max_rd_atomic
    attributes.min_rnr_timer = options.min_rnr_timer_code
    attributes.timeout = options.ack_timeout_code
    attributes.retry_cnt = options.retry_count
    attributes.rnr_retry = options.rnr_retry_count
    return attributes


def path_to(names: Any, port: ChosenPort, gid_index: int, peer: IPv6Address, lid: int) -> Any:
    """Return the path from a row of the port's GID table to a peer."""
    route = names.GlobalRoute(
        dgid=names.GID(peer.packed.hex(":", 2)),  # ``exploded`` has dots for IPv4
        sgid_index=gid_index,
        hop_limit=_HOP_LIMIT,
        traffic_class=port.options.traffic_class,
    )
    own_subnet = port.gid.address.packed[:SUBNET_PREFIX_BYTES]
    is_global = port.needs_grh or not peer.packed.startswith(own_subnet)
    level = port.options.service_level if port.lid else 0
    return names.AHAttr(
        port_num=port.number, dlid=lid, sl=level, is_global=int(is_global), gr=route
    )


def endpoint_of(port: ChosenPort, qp_num: int) -> QpEndpoint:
    """Return a new queue pair as its peer must know it, with a random first PSN."""
    return QpEndpoint(
        gid=port.gid.address.packed,
        udp_port=ROCE_V2_UDP_PORT,
        qp_num=qp_num,
        psn=secrets.randbits(_PSN_BITS),
        mtu_bytes=port.mtu_bytes,
        lid=port.lid,
    )


def _common_mtu(own_bytes: int, remote_bytes: int) -> Mtu:
    try:
        return Mtu.from_bytes_size(min(own_bytes, remote_bytes))
    except ValueError as error:
        raise VerbsError(f"the peer's path MTU cannot be used: {error}") from None
