"""Addresses, parameters and events as the words of librdmacm's structs, in ``c/cm/ids.h``."""

from __future__ import annotations

import array
from collections.abc import Sequence
from ipaddress import ip_address

from emulator.cm import events
from emulator.cm.addresses import SocketAddress
from emulator.cm.endpoint import News
from emulator.cm.terms import Offer
from emulator.ibverbs import qp_words
from emulator.ibverbs.cm_endpoint import ProgramEndpoint
from emulator.nic.infiniband import lid_of, port_gid
from emulator.roce.attributes import QpAttributes
from emulator.wire.cm import Req
from emulator.wire.gid import GID_BYTES, source_index

_ADDRESS_WORDS = 4
_IP_BYTES = {4: 4, 6: 16}
_DATA_BYTES = 256
_NUMBERS = 7
"""The words of ``kv_parameters`` before the private data; the last is the QP number."""


def _padded(data: bytes, nbytes: int = GID_BYTES) -> list[int]:
    return array.array("q", data.ljust(nbytes, b"\0")).tolist()


def _bytes_of(words: Sequence[int], nbytes: int) -> bytes:
    return array.array("q", words).tobytes()[:nbytes]


def _address_of(version: int, port: int, *ip: int) -> SocketAddress | None:
    if version not in _IP_BYTES:
        return None
    return SocketAddress(ip_address(_bytes_of(ip, _IP_BYTES[version])), port)


def ends_of(words: Sequence[int]) -> tuple[SocketAddress | None, SocketAddress | None]:
    """Read a local and a remote ``kv_address``."""
    return _address_of(*words[:_ADDRESS_WORDS]), _address_of(*words[_ADDRESS_WORDS:])


def parameters_of(words: Sequence[int]) -> Offer:
    """Read a ``kv_parameters``."""
    data = _bytes_of(words[_NUMBERS + 1 :], words[_NUMBERS])
    responder, initiator, flow_control, retries, rnr_retries, srq, qpn = words[:_NUMBERS]
    return Offer(responder, initiator, flow_control, retries, rnr_retries, srq, qpn, data)


def _address_words(address: SocketAddress | None) -> list[int]:
    if address is None:
        return [0] * _ADDRESS_WORDS
    return [address.ip.version, address.port, *_padded(address.ip.packed)]


def route_words(endpoint: ProgramEndpoint) -> list[int]:
    """Return a ``kv_route``. An ID on the wildcard address shows no device, as on Linux."""
    ends = [*_address_words(endpoint.local), *_address_words(endpoint.remote)]
    if endpoint.local is None or endpoint.local.ip.is_unspecified:
        return [-1, 0, *ends, *_padded(b"", 2 * GID_BYTES)]
    port, gid = endpoint.port, endpoint.peer_gid()
    own_gid = port.gids[source_index(port.gids, gid) if gid else 0]
    if port.lid:
        own_gid = port_gid(port.lid)
        gid = gid and port_gid(lid_of(gid))
    return [port.device.index, port.mtu, *ends, *_padded(own_gid), *_padded(gid)]


def _peer_numbers(event: events.CmEvent | News, news: News) -> list[int]:
    """The peer's initiator depth is this end's responder resources, and vice versa."""
    if not isinstance(event, events.ConnectRequest | events.ConnectResponse):
        return [*[0] * (_NUMBERS - 1), 0 if news.peer is None else news.peer.qpn]
    message = event.req if isinstance(event, events.ConnectRequest) else event.rep
    return [
        message.initiator_depth,
        message.responder_resources,
        message.flow_control,
        message.retry_count if isinstance(message, Req) else 0,
        message.rnr_retry_count,
        message.srq,
        message.local_qpn,
    ]


def peer_words(event: events.CmEvent | News, news: News) -> list[int]:
    """Return an event's ``kv_parameters``, and the Q_Key and path of a datagram service."""
    data, qkey, attributes = news.private_data, 0, QpAttributes()
    if news.peer is not None:
        qkey, attributes.ah = news.peer.qkey, news.peer.path
    path = qp_words.words_of(attributes)[-qp_words.PATH_WORDS :]
    return [*_peer_numbers(event, news), len(data), *_padded(data, _DATA_BYTES), qkey, *path]
