"""The interface and the addresses of a device, for its GIDs, sysfs and the connection manager.

A device takes the machine's addresses as soft-RoCE does after ``rdma link add``. They are only
names: packets stay on the link's own socket.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address
from typing import NamedTuple

from emulator.devices.config import FabricConfig
from emulator.devices.ipv4_gids import ipv4_gid_of
from emulator.link.netlink import AddressFlag, IpAddress, Netlink
from emulator.nic.gid_table import GidRow
from emulator.wire.gid import gid_ip, ip_gid
from kvlane.limits import MAX_DEVICE_ADDRESSES

_UP = 0x1
_LOOPBACK = 0x8
_NO_INTERFACE = "lo"


class Address(NamedTuple):
    """An address of the machine."""

    ip: IpAddress
    interface: str


def machine_addresses() -> list[Address]:
    """Return the addresses of the interfaces that are up, without loopback; IPv4 comes first.

    An interface with only link-local addresses, such as a container's veth, is left out.
    """
    found: list[Address] = []
    with suppress(OSError), closing(Netlink()) as netlink:  # a sandbox may forbid netlink
        for index, name in socket.if_nameindex():
            with suppress(OSError):  # an interface may go meanwhile
                if netlink.link(index).flags & (_UP | _LOOPBACK) == _UP:
                    facts = netlink.addresses(index)
                    ips = [each.ip for each in facts if not each.flags & AddressFlag.DAD_FAILED]
                    if not all(ip.is_link_local for ip in ips):
                        found += [Address(ip, name) for ip in ips]
    return sorted(found, key=lambda address: address.ip.version)


def _share_of(machine: Sequence[Address], index: int, devices: int) -> list[Address]:
    """The devices take one interface each, in order, and the first also takes those left over."""
    names = list(dict.fromkeys(address.interface for address in machine))
    own = names[index : index + 1] + (names[devices:] if index == 0 else [])
    return [each for name in own for each in machine if each.interface == name]


@dataclass(frozen=True, slots=True)
class DeviceAddresses:
    """The addresses of one device."""

    interface: str
    ips: tuple[IpAddress, ...]
    """The addresses that librdmacm binds; the first of each version is the usual source."""
    rows: tuple[GidRow, ...]
    """The GID table."""
    machine_gids: frozenset[bytes] = frozenset()
    """The GIDs that the devices of other runs have too."""

    @classmethod
    def of(
        cls, config: FabricConfig, index: int, gids: Sequence[bytes], machine: Sequence[Address]
    ) -> DeviceAddresses:
        """Return the addresses of device ``index``, whose link has ``gids``."""
        host = ip_address(config.endpoint(index)[0])
        if config.gids_are_addresses:
            holders = (each.interface for each in machine if each.ip == host)
            interface = config.interface or next(holders, _NO_INTERFACE)
            rows = [GidRow(gid, interface, number) for number, gid in enumerate(gids)]
            return cls(interface, tuple(map(gid_ip, gids)), tuple(_typed(rows, config)))
        listened_first = sorted(machine, key=lambda address: address.ip != host)
        own = _share_of(listened_first, index, config.devices)[:MAX_DEVICE_ADDRESSES]
        interface = next((each.interface for each in (*own, *listened_first)), _NO_INTERFACE)
        # Programs take the first GID of a kind, or the last of all. Both must be this device's own,
        # so a device without an IPv4 name shows none of the machine's.
        alias = ipv4_gid_of(gids[0])
        unique = [GidRow(gid, interface) for gid in (gids[0], alias) if gid]
        shared = [GidRow(ip_gid(each.ip), each.interface) for each in own if alias]
        rows = [*unique, *shared, unique[-1]] if shared else unique
        ips = (host, IPv6Address("::1"), *(each.ip for each in own))
        return cls(interface, ips, tuple(_typed(rows, config)), frozenset(r.gid for r in shared))


def _typed(rows: Sequence[GidRow], config: FabricConfig) -> Iterator[GidRow]:
    for row in rows:
        if config.profile.has_roce_v1:
            yield row._replace(is_roce_v2=False)
        yield row
