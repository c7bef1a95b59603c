"""The settings of an emulated NIC (``device.options`` in a configuration)."""

from __future__ import annotations

from dataclasses import dataclass

from emulator.link.faults import FaultPlan
from emulator.nic import links
from emulator.nic.links import AUTO_MTU, PCIE, UDP
from emulator.roce.congestion.settings import DCQCN_DOC, parse_dcqcn
from kvlane.base.settings.agent_settings import SharedNicOptions
from kvlane.base.settings.config import parse_endpoint, setting
from kvlane.errors import ConfigError
from kvlane.transport.shm.channels import AUTO_CHANNELS
from kvlane.transport.verbs.transports import traffic_class_setting

_PACKET_OPTIONS = (
    "interface",
    "mtu_bytes",
    "traffic_class",
    "congestion_bps",
    "faults",
    "pcap",
    "trace",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class NicOptions(SharedNicOptions):
    """One emulated port."""

    interface: str = setting("", links.INTERFACE_DOC)
    listen: str = setting(
        "127.0.0.1:0",
        "Address and UDP port of the NIC's RoCEv2 datagrams on the udp link; port 0 takes a "
        "free one.",
        rule="An agent uses one port per worker: this port and the ones that follow it. "
        "Without this option it takes the address of control.listen.",
    )
    mtu_bytes: int = setting(
        AUTO_MTU, f"{links.MTU_DOC} Peers use the smaller of theirs.", rule=links.MTU_RULE
    )
    traffic_class: int = traffic_class_setting()
    congestion_bps: int = setting(
        0,
        "Line rate of the port in bit/s, from which congestion control (DCQCN) slows down when "
        "the network marks packets; 0 for no congestion control. Set it on both ends.",
        minimum=0,
    )
    dcqcn: str = setting("", DCQCN_DOC, check=parse_dcqcn, separator=",")
    pcap: str = setting(
        "",
        "File that gets every packet, for Wireshark (pcapng); empty for none. An older file is "
        "replaced.",
    )
    trace: str = setting(
        "",
        "File that gets one line of JSON for every packet, change of state, "
        "retransmission and NAK; empty for none. Tracing is slow.",
    )
    directory: str = setting(
        "",
        "Directory of the pcie link's sockets, for peers of other users or in other containers; "
        "empty admits only this user in this network namespace.",
        rule="Both ends need the same directory. Whoever can write it is trusted.",
    )
    revocable: bool = setting(
        False,
        "Whether closing a queue pair or region of the pcie link also takes the memory from a "
        "peer that is stopped in mid-copy. Memory that is not from alloc is then copied twice.",
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` for a bad value or combination."""
        parse_endpoint(self.listen)
        if self.link == PCIE:
            for name in _PACKET_OPTIONS:
                if getattr(self, name):
                    raise ConfigError(
                        f"{name}: the pcie link has no packets; remove it, or write link: {UDP}"
                    )
        elif self.channels != AUTO_CHANNELS:
            raise ConfigError(f"channels: only the pcie link has them; write link: {PCIE}, or 0")
        elif self.directory:
            raise ConfigError(f"directory: only the pcie link has one; write link: {PCIE}")
        elif self.revocable:
            raise ConfigError(f"revocable: only the pcie link needs it; write link: {PCIE}")
        links.require_batching(self.link, self.batching)
        links.require_switch(self.link, self.switch)
        links.require_line_rate(self.congestion_bps, self.dcqcn)
        links.require_interface(self.link, self.interface)
        FaultPlan.parse(self.faults)
        links.require_mtu(self.mtu_bytes)
