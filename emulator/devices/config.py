"""Settings of the emulated devices, for the command line and YAML files."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

from emulator.engines.keys import PLAINTEXT, WRAPPED
from emulator.findings.ignoring import parse_rules
from emulator.injection.plan import Plan, parse_plan
from emulator.link.addressing import Addressing, MappedAddressing, VirtualAddressing
from emulator.link.batching import AUTO, BATCHING, BATCHING_DOC
from emulator.nic.infiniband import ETHERNET, INFINIBAND, LID_OFFSET, LINK_LAYERS
from emulator.nic.links import (
    AUTO_MTU,
    INTERFACE_DOC,
    LINK_DOC,
    LINKS,
    MTU_DOC,
    MTU_RULE,
    RAW,
    UDP,
    require_batching,
    require_interface,
    require_line_rate,
    require_mtu,
    require_switch,
)
from emulator.nic.profiles import LENIENT, PROFILES, SOFT_ROCE, DeviceProfile
from emulator.roce.congestion.settings import DCQCN_DOC, parse_dcqcn
from kvlane.base.settings.config import BYTES, parse_endpoint, setting
from kvlane.errors import ConfigError
from kvlane.kernels.warm_ups import ENGINES, SANITIZER

MAX_DEVICES = 64
MAX_PORT = 65535
MAX_NETWORK_NAME = 32
UNLIMITED = -1
IPV4 = "ipv4"
ADDRESSING: dict[str, type[Addressing]] = {"virtual": VirtualAddressing, IPV4: MappedAddressing}


@dataclass(frozen=True, slots=True, kw_only=True)
class FabricConfig:
    """Settings shared by all emulated devices of a process."""

    devices: int = setting(1, "Number of devices.", minimum=0, maximum=MAX_DEVICES)
    name: str = setting(SOFT_ROCE.name, "Prefix of the device names; an index from 0 is appended.")
    like: str = setting(
        LENIENT,
        "The device to behave like. 'connectx' has a card's names, limits and "
        "GID table, and the rules of mlx5. 'bluefield-3' adds memory keys with AES-XTS and "
        "signatures.",
        choices=tuple(PROFILES),
    )
    key_import: str = setting(
        PLAINTEXT,
        "The form in which a 'bluefield-3' takes keys. A card takes only one.",
        choices=(PLAINTEXT, WRAPPED),
    )
    memlock_bytes: int = setting(
        UNLIMITED,
        "The most memory that a process may register, for `kvlane run` and the pytest fixtures. "
        "It stands for `ulimit -l`, and holds for root too.",
        unit=BYTES,
        words={"unlimited": UNLIMITED},
    )
    sanitize: bool = setting(
        False, "Whether to check each buffer from post to poll, and to provoke data races."
    )
    ignore: str = setting(
        "",
        "Findings to silence, each as KIND or KIND:PATTERN, where KIND may be *. The pattern is "
        "a part of a command, function or file:line, with * for any text.",
        check=parse_rules,
        separator=",",
    )
    link_layer: str = setting(
        ETHERNET,
        "The kind of port that programs see. An 'infiniband' port has a LID and three partitions.",
        choices=LINK_LAYERS,
    )
    networks: str = setting(
        "",
        "The network of each device, such as a,a,b; only devices on the same network reach each "
        "other. Empty puts all on one.",
        separator=",",
    )
    link: str = setting(UDP, LINK_DOC, choices=LINKS)
    interface: str = setting("", INTERFACE_DOC)
    listen: str = setting(
        "127.0.0.1:0",
        "Address and UDP port of the first device; further devices use the following ports. "
        "Port 0 selects free ports, as a child always does.",
        check=parse_endpoint,
    )
    addressing: str = setting(
        "virtual",
        "Kind of GID. With 'virtual', each device has its own IPv6 GID, by which peers "
        "find it on any port. With 'ipv4', the GID is the listening address, "
        "IPv4-mapped, and peers must listen on port 4791. On the raw link, GIDs are the "
        "addresses of the interface.",
        choices=tuple(ADDRESSING),
    )
    batching: str = setting(AUTO, BATCHING_DOC, choices=BATCHING)
    mtu_bytes: int = setting(AUTO_MTU, MTU_DOC, rule=MTU_RULE)
    congestion_bps: int = setting(
        0,
        "Line rate of the port in bit/s, from which congestion control (DCQCN) slows down when "
        "the network marks packets; 0 disables it. Set it on both ends.",
        minimum=0,
    )
    dcqcn: str = setting("", DCQCN_DOC, check=parse_dcqcn, separator=",")
    switch: str = setting(
        "",
        "Address of a `kvlane fabric switch`, at which each device takes a port; empty for none.",
        check=lambda text: text and parse_endpoint(text),
    )
    faults: str = setting(
        "",
        "Faults of packets in both directions, and of devices, such as drop=0.01,port_down@2s; "
        "empty for none.",
        separator=",",
    )
    seed: int = setting(
        0, "Seed of faults, first PSNs and the sanitizer's choices; 0 selects a random seed."
    )
    pcap: str = setting(
        "",
        "File that records every packet, for Wireshark (pcapng); empty for none. The device "
        "name is added if there are several; a child adds device name and process ID.",
    )
    trace: str = setting(
        "",
        "File that records one line of JSON for every packet, change of state, "
        "retransmission and NAK; empty for none. Its name is extended as for pcap.",
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` for invalid values or combinations."""
        require_mtu(self.mtu_bytes)
        if self.endpoint(max(0, self.devices - 1))[1] > MAX_PORT:
            raise ConfigError(f"listen: {self.devices} devices need ports up to {MAX_PORT}")
        require_batching(self.link, self.batching)
        require_switch(self.link, self.switch)
        require_line_rate(self.congestion_bps, self.dcqcn)
        require_interface(self.link, self.interface)
        if self.link == RAW and self.devices > 1:
            raise ConfigError("devices: an interface has one NIC; write devices: 1 with link: raw")
        if not self.name.isidentifier():
            raise ConfigError(f"name: {self.name!r} is not an identifier; write one such as kvlane")
        for device in self.device_names:
            self.plan_of(device, self.faults)
        self.network_names()

    def network_names(self) -> list[str]:
        """Return each device's network, or raise ``ConfigError`` if the devices cannot join it."""
        if self.gids_are_addresses and (self.is_infiniband or self.networks):
            raise ConfigError(
                f"{'networks' if self.networks else 'link_layer'}: this needs virtual GIDs; "
                f"write link: {UDP} and addressing: virtual"
            )
        if self.is_infiniband and 0 < self.endpoint(0)[1] <= LID_OFFSET:
            raise ConfigError(f"listen: this port gives no LID; write 0, or one above {LID_OFFSET}")
        if not self.networks:
            return [""] * self.devices
        names = [name.strip() for name in self.networks.split(",")]
        if not all(re.fullmatch(rf"[\w.-]{{1,{MAX_NETWORK_NAME}}}", n, re.ASCII) for n in names):
            raise ConfigError(
                f"networks: a name is not valid; write 1 to {MAX_NETWORK_NAME} ASCII letters, "
                "digits, '_', '.' or '-' for each, such as a,a,b"
            )
        if len(names) != self.devices:
            raise ConfigError(
                f"networks: it has {len(names)} of them, and devices is {self.devices}; "
                "write one name for each device"
            )
        return names

    @property
    def is_infiniband(self) -> bool:
        """Whether programs see InfiniBand ports."""
        return self.link_layer == INFINIBAND

    @property
    def profile(self) -> DeviceProfile:
        """The profile that ``like`` names."""
        return PROFILES[self.like]

    @property
    def optional_kernel_sets(self) -> list[str]:
        """The kernel sets that only some settings need."""
        is_needed = {SANITIZER: self.sanitize, ENGINES: self.profile.has_engines}
        return [name for name in is_needed if is_needed[name]]

    @property
    def name_prefix(self) -> str:
        """The start of the devices' names: the profile's, unless ``name`` is set."""
        return self.profile.name if self.name == SOFT_ROCE.name else self.name

    @property
    def device_names(self) -> list[str]:
        """The names of the devices, and at least one."""
        return [f"{self.name_prefix}{index}" for index in range(max(1, self.devices))]

    def plan_of(self, device: str, faults: str) -> Plan:
        """Return a device's part of a plan of faults, or raise ``ConfigError``."""
        return parse_plan(faults, device, self.device_names)

    @property
    def gids_are_addresses(self) -> bool:
        """Whether a GID is the IP address of its device."""
        return self.link == RAW or self.addressing == IPV4

    def endpoint(self, index: int, *, in_child: bool = False) -> tuple[str, int]:
        """Return the listening address of device ``index``; port 0 means any free port."""
        host, port = parse_endpoint(self.listen)
        return host, port + index if port and not in_child else 0

    def record_path(self, path_text: str, device: str, *, in_child: bool) -> str:
        """Return the path of a device's pcap or trace file; empty if recording is off."""
        if not path_text:
            return ""
        path = Path(path_text)
        stem = f"{path.stem}-{device}" if self.devices > 1 or in_child else path.stem
        if in_child:
            stem = f"{stem}-{os.getpid()}"
        return str(path.with_name(stem + path.suffix))
