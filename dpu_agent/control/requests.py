"""Validate requests before they reach the agent."""

from __future__ import annotations

from collections.abc import Sequence

from dpu_agent.base.interface import RemoteRegion
from kvlane.control.choices import SERVICE_CLASSES
from kvlane.control.convert import require_compatible, version_from_message
from kvlane.control.v1 import control_pb2
from kvlane.errors import ProtocolError
from kvlane.limits import MAX_REASON_CHARS, MAX_REGIONS_PER_SESSION

MAX_CLIENT_NAME_CHARS = 128
_TEXT_CHARS = {"client_name": MAX_CLIENT_NAME_CHARS, "transport_reason": MAX_REASON_CHARS}
_ADDRESS_SPACE = 1 << 64


def require_compatible_client(
    request: control_pb2.GetCapabilitiesRequest | control_pb2.OpenSessionRequest,
) -> None:
    """Raise ``VersionMismatchError`` if the client names an incompatible version."""
    if request.HasField("client_version"):
        require_compatible(version_from_message(request.client_version), "the client")


def require_complete(request: control_pb2.OpenSessionRequest) -> None:
    """Raise ``ProtocolError`` if an OpenSession request lacks a field or has an invalid one."""
    for field in ("client_version", "namespace", "endpoint"):
        if not request.HasField(field):
            raise ProtocolError(f"{field} is missing; a session cannot be opened without it")
    if request.queue_depth == 0:
        raise ProtocolError("queue_depth is 0; ask for at least 1 command in flight")
    if request.service_class not in ("", *SERVICE_CLASSES):
        raise ProtocolError(f"service_class is unknown; use one of {', '.join(SERVICE_CLASSES)}")
    for field, most in _TEXT_CHARS.items():
        text = getattr(request, field)
        if len(text) > most or not text.isprintable():
            raise ProtocolError(f"{field} must be printable, with at most {most} characters")


def regions_from_messages(messages: Sequence[control_pb2.MemoryRegion]) -> list[RemoteRegion]:
    """Convert a client's regions, and check their number, ranges and rkeys."""
    if len(messages) > MAX_REGIONS_PER_SESSION:
        raise ProtocolError(
            f"{len(messages)} regions, but a session has at most {MAX_REGIONS_PER_SESSION}; "
            f"register fewer and larger ones"
        )
    regions = [RemoteRegion(message.addr, message.length, message.rkey) for message in messages]
    for index, region in enumerate(regions):
        if region.length == 0 or region.addr + region.length > _ADDRESS_SPACE:
            raise ProtocolError(
                f"regions[{index}]: {region.length} bytes at {region.addr:#x} are an invalid range"
            )
    if len({region.rkey for region in regions}) < len(regions):
        raise ProtocolError("regions: two of them have the same rkey")
    return regions
