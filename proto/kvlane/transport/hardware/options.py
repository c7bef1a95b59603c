"""The settings of an RDMA device (``device.options`` in a configuration)."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address, ip_address

from kvlane.base.settings.config import setting
from kvlane.errors import ConfigError
from kvlane.limits import MAX_NAMED_PORTS
from kvlane.transport.verbs.enums import Mtu
from kvlane.transport.verbs.transports import traffic_class_setting

AUTO_GID_INDEX = -1
AUTO_MTU = 0
"""The ``mtu_bytes`` value that selects the port's active MTU."""
MAX_PORT_NUMBER = 255
MAX_GID_INDEX = 255
"""Both are one byte in an address handle (``ibv_ah_attr``)."""
NEAR_CPU = "cpu"
_PCI_ADDRESS = re.compile(r"[0-9a-f]{4,8}(:[0-9a-f]{2}){2}\.[0-7]", re.IGNORECASE)
_NAMED_PORT = re.compile(r"(?P<name>[^\s:]+)(:(?P<port>[0-9]{1,3}))?")


@dataclass(frozen=True, slots=True, kw_only=True)
class HardwareOptions:
    """The ports of RDMA devices."""

    device: str = setting(
        "",
        "Name of the RDMA device, such as mlx5_0 (`rdma link` lists them); empty takes the only "
        "device, or else an active port: Ethernet before InfiniBand, and one with an IP address "
        "first. Several are written mlx5_0,mlx5_1, and a port as mlx5_0:2. An agent serves all of "
        "them, and a host takes one that reaches the agent.",
        separator=",",
    )
    port: int = setting(
        1,
        "Number of the port on a device that is named without one.",
        minimum=1,
        maximum=MAX_PORT_NUMBER,
    )
    near: str = setting(
        "",
        "Of several devices, prefer the one nearest to this: a GPU's PCI address, cpu for the NUMA "
        "node of this thread's processors, or one of a port's IP addresses. Engines set it for "
        "each rank, and an agent takes the address of control.listen.",
    )
    gid_index: int = setting(
        AUTO_GID_INDEX,
        "Row of the port's GID table that is this end's address; on Ethernet it must be of type "
        "RoCE v2. auto takes an address with a route to the peer: IPv4, else global IPv6, else "
        "link-local.",
        rule="Leave it at auto, unless the traffic must use one address or VLAN.",
        minimum=AUTO_GID_INDEX,
        maximum=MAX_GID_INDEX,
        words={"auto": AUTO_GID_INDEX},
    )
    mtu_bytes: int = setting(
        AUTO_MTU,
        "Largest path MTU: 256, 512, 1024, 2048 or 4096, at most that of the port; 0 takes that "
        "of the port. Peers use the smaller of theirs.",
        rule="Leave it 0, unless some link between the hosts has a smaller MTU than both ends.",
        words={"auto": AUTO_MTU},
    )
    traffic_class: int = traffic_class_setting()
    pkey_index: int = setting(
        0,
        "InfiniBand only: the row of the port's P_Key table that has the partition.",
        rule="Both ends need the same partition, whose row may differ; see "
        "/sys/class/infiniband/DEVICE/ports/1/pkeys.",
        minimum=0,
        maximum=0xFFFF,
    )
    service_level: int = setting(
        0, "InfiniBand only: the service level of this end's packets.", minimum=0, maximum=15
    )

    def each_port(self) -> list[HardwareOptions]:
        """Return these options once for each port that ``device`` names."""
        ports: list[HardwareOptions] = []
        for text in self.device.split(",") if self.device else ():
            named = _NAMED_PORT.fullmatch(text.strip())
            number = int(named["port"] or self.port) if named else 0
            if not named or not 1 <= number <= MAX_PORT_NUMBER:
                raise ConfigError(
                    f"device: {text!r} names no port; write NAME, or NAME:PORT with a port from 1 "
                    f"to {MAX_PORT_NUMBER}, and commas between several"
                )
            if (port := replace(self, device=named["name"], port=number)) in ports:
                raise ConfigError(f"device: {port.device} port {number} is named twice; remove one")
            ports.append(port)
            if len(ports) > MAX_NAMED_PORTS:
                raise ConfigError(f"device: the limit is {MAX_NAMED_PORTS} ports; name fewer")
        return ports

    @property
    def near_address(self) -> IPv6Address | None:
        """The GID of ``near``, if that is an IP address."""
        try:
            address = ip_address(self.near.partition("%")[0])
        except ValueError:
            return None
        return IPv6Address(f"::ffff:{address}") if isinstance(address, IPv4Address) else address

    def validate(self) -> None:
        """Raise ``ConfigError`` for an invalid list of ports, place or MTU."""
        self.each_port()
        if not (
            self.near in ("", NEAR_CPU) or _PCI_ADDRESS.fullmatch(self.near) or self.near_address
        ):
            raise ConfigError(
                f"near: {self.near!r} is no place; write {NEAR_CPU}, an IP address, or a PCI "
                f"address such as 0000:3b:00.0"
            )
        if self.mtu_bytes == AUTO_MTU:
            return
        try:
            Mtu.from_bytes_size(self.mtu_bytes)
        except ValueError as error:
            raise ConfigError(f"mtu_bytes: {error}, or 0 for the port's MTU") from None
