"""Convert between the control API's messages and kvlane's own values.

A peer's messages are validated here, once. The error for an invalid one names the field.
"""

from __future__ import annotations

import re
from dataclasses import asdict, fields
from typing import Any

from kvlane.control.v1 import control_pb2
from kvlane.errors import ProtocolError, VersionMismatchError
from kvlane.limits import (
    CONTROL_MAJOR,
    CONTROL_MINOR,
    CONTROL_PATCH,
    MAX_PORT_ADDRESSES,
    OLDEST_CONTROL_MINOR,
    OLDEST_PEER_RELEASE,
)
from kvlane.limits import GID_BYTES as GID_BYTES
from kvlane.namespace import Namespace
from kvlane.transport.verbs.endpoint import PortAddress, QpEndpoint
from kvlane.transport.verbs.enums import Mtu
from kvlane.transport.verbs.transports import TransportOffer

Version = tuple[int, int, int]
"""Major, minor, patch."""

CONTROL_VERSION: Version = (CONTROL_MAJOR, CONTROL_MINOR, CONTROL_PATCH)
"""The control API version of this release."""

_ENDPOINT_FIELDS = ("gid", "udp_port", "qp_num", "psn", "mtu_bytes", "psp", "lid")
_SESSION_NAME = re.compile(r"sessions/(0|[1-9][0-9]{0,19})", re.ASCII)


def version_message(version: Version = CONTROL_VERSION) -> control_pb2.Version:
    """A version as a message."""
    major, minor, patch = version
    return control_pb2.Version(major=major, minor=minor, patch=patch)


def version_from_message(message: control_pb2.Version) -> Version:
    """A message as (major, minor, patch)."""
    return (message.major, message.minor, message.patch)


def require_compatible(peer: Version, who: str) -> None:
    """Raise ``VersionMismatchError`` unless this side works with the peer, named ``who``."""
    theirs, ours = (".".join(map(str, version)) for version in (peer, CONTROL_VERSION))
    versions = f"{who} speaks control version {theirs}, this side speaks {ours}"
    if peer[0] != CONTROL_MAJOR:
        raise VersionMismatchError(
            f"{versions}: another major version is incompatible. Install the same major version "
            f"of kvlane on both sides."
        )
    if peer[1] < OLDEST_CONTROL_MINOR:
        raise VersionMismatchError(
            f"{versions}: its release is too old. Upgrade it to kvlane {OLDEST_PEER_RELEASE} or "
            f"later."
        )


def endpoint_message(endpoint: QpEndpoint) -> control_pb2.QpEndpoint:
    """A queue pair's endpoint as a message."""
    return control_pb2.QpEndpoint(**{name: getattr(endpoint, name) for name in _ENDPOINT_FIELDS})


def endpoint_from_message(message: control_pb2.QpEndpoint) -> QpEndpoint:
    """Convert a peer's endpoint, or raise ``ProtocolError``."""
    if len(message.gid) != GID_BYTES:
        raise ProtocolError(f"endpoint.gid has {len(message.gid)} bytes; a GID has {GID_BYTES}")
    if not 1 <= message.udp_port <= 0xFFFF:
        raise ProtocolError(f"endpoint.udp_port must be 1 to 65535, not {message.udp_port}")
    # QPN and PSN are 24-bit fields of the BTH (IBTA 1.7 section 9.2).
    for field in ("qp_num", "psn"):
        value = getattr(message, field)
        if value >= 1 << 24:
            raise ProtocolError(f"endpoint.{field} is a 24-bit number, not {value}")
    if message.lid > 0xFFFF:
        raise ProtocolError(f"endpoint.lid is a 16-bit number, not {message.lid}")
    try:
        Mtu.from_bytes_size(message.mtu_bytes)
    except ValueError as error:
        raise ProtocolError(f"endpoint.mtu_bytes: {error}") from error
    return QpEndpoint(**{name: getattr(message, name) for name in _ENDPOINT_FIELDS})


def offer_message(offer: TransportOffer) -> control_pb2.TransportOffer:
    """An agent's transport as a message."""
    addresses = [control_pb2.PortAddress(**each._asdict()) for each in offer.addresses]
    values: dict[str, Any] = offer._asdict() | {"addresses": addresses}
    return control_pb2.TransportOffer(**values)


def offer_from_message(message: control_pb2.TransportOffer) -> TransportOffer:
    """Convert an agent's transport. Addresses only order the tries, so bad ones are ignored."""
    told = message.addresses[:MAX_PORT_ADDRESSES]
    addresses = tuple(
        PortAddress(each.gid, each.lid) for each in told if len(each.gid) == GID_BYTES
    )
    named = message.name, message.ports, message.memory_domain, message.socket
    return TransportOffer(*named, addresses, message.traffic_class)


def namespace_message(namespace: Namespace) -> control_pb2.Namespace:
    """A descriptor as a message; the fields of both have the same names."""
    return control_pb2.Namespace(**asdict(namespace))


def namespace_from_message(message: control_pb2.Namespace) -> Namespace:
    """Convert a peer's namespace, or raise ``ConfigError``.

    A missing field counts as zero or empty, because a guessed dtype or layout could hide a
    mismatch.
    """
    return Namespace(**{field.name: getattr(message, field.name) for field in fields(Namespace)})


def session_name(session_id: int) -> str:
    """The resource name of a session."""
    return f"sessions/{session_id}"


def parse_session_name(name: str) -> int:
    """Return the id in a session's resource name, or raise ``ProtocolError``."""
    match = _SESSION_NAME.fullmatch(name)
    if match is None or int(match[1]) >= 1 << 64:
        raise ProtocolError(
            f"{name!r} is not a session's name; one looks like sessions/7, as OpenSession returns"
        )
    return int(match[1])
