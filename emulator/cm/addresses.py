"""IP addresses for connection management, and the devices that own them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from emulator.devices import fabric
from emulator.wire.ip_cm import IpAddress


class SocketAddress(NamedTuple):
    """An IP address and a port number of a port space."""

    ip: IpAddress
    port: int


def device_of(
    ip: IpAddress | None, devices: Sequence[fabric.RdmaDevice] = ()
) -> fabric.RdmaDevice | None:
    """Return the first device with this address; None and the wildcard match any device.

    Without ``devices``, those of this process are searched.
    """
    for device in devices or fabric.devices():
        if ip is None or ip.is_unspecified or device.has_address(ip):
            return device
    return None


def source_towards(ip: IpAddress, devices: Sequence[fabric.RdmaDevice] = ()) -> IpAddress | None:
    """Return the local address from which to reach ``ip``, or None if no device has one."""
    device = device_of(ip, devices) or device_of(None, devices)
    if device is None:
        return None
    if ip in device.addresses():
        return ip
    same_kind = [own for own in device.addresses() if own.version == ip.version]
    alike = [own for own in same_kind if own.is_link_local == ip.is_link_local]
    return next(iter([*alike, *same_kind]), None)
