"""The table of transports, which agent, nodes and driver share.

The control plane names transports, so this module imports no numpy.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import Any, Literal, NamedTuple

from kvlane.base.settings.config import setting
from kvlane.base.system.machine import linux_boot_id
from kvlane.errors import ConfigError
from kvlane.transport.verbs.endpoint import PortAddress

SHM = "shm"
RDMA = "rdma"
TCP = "tcp"
UDP = "udp"
ROCE = (RDMA, UDP)
"""These two send the same packets, so one end may use either."""

SHM_GID_PREFIX = bytes.fromhex("fd6b766c616e6500")
TCP_GID_PREFIX = bytes.fromhex("fd6b766c616e6501")
"""Unique local prefixes (RFC 4193), by which an endpoint shows its transport."""

_BINDING_OPTIONS = ("link", "faults", "pcap", "trace", "switch", "congestion_bps")

Protection = Literal["psp", "tls", "local", "none"]


class Transport(NamedTuple):
    """The device of a transport, for an end whose settings describe another one."""

    backend: str
    inherited_options: tuple[str, ...]
    """The options that it takes over from the device of the settings."""
    protection: Protection
    gid_prefix: bytes = b""

    def inherited_from(self, options: Mapping[str, object]) -> dict[str, object]:
        """Return those of another device's options that apply to this transport."""
        return {name: options[name] for name in self.inherited_options if name in options}


TRANSPORT_TABLE: Mapping[str, Transport] = {
    SHM: Transport("shm", (), "local", SHM_GID_PREFIX),
    RDMA: Transport("ibverbs", ("traffic_class",), "none"),
    # TCP inherits no traffic class, which keeps it out of the switches' lossless queue.
    TCP: Transport("tcp", (), "tls", TCP_GID_PREFIX),
    UDP: Transport("emulator", ("traffic_class",), "psp"),
}
"""In the order of preference. ``udp`` is the emulated NIC's RoCEv2, also on the raw link."""
TRANSPORTS = tuple(TRANSPORT_TABLE)


class TransportOffer(NamedTuple):
    """A transport of an agent; the fields of the message of that name."""

    name: str
    ports: int = 1
    memory_domain: str = ""
    socket: str = ""
    addresses: tuple[PortAddress, ...] = ()
    traffic_class: int = 0


def require_known(names: Iterable[str]) -> None:
    """Raise ``ConfigError`` for a name that is no transport."""
    for name in names:
        if name not in TRANSPORTS:
            raise ConfigError(
                f"transports: {name!r} is no transport; write some of {', '.join(TRANSPORTS)}"
            )


def transport_of(verbs: str, options: Mapping[str, object]) -> str:
    """Return the transport of a backend's device."""
    if verbs in (SHM, TCP):
        return verbs
    if options.get("link") == "pcie":
        return SHM
    return RDMA if verbs in ("ibverbs", "pyverbs") else UDP


def device_for(
    name: str, verbs: str, options: Mapping[str, object]
) -> tuple[str, dict[str, object]]:
    """Return the backend and the options of a transport, given the device of an end's settings."""
    if name == transport_of(verbs, options):
        return verbs, dict(options)
    row = TRANSPORT_TABLE[name]
    return row.backend, row.inherited_from(options)


def named_transports(verbs: str, options: Mapping[str, object]) -> set[str]:
    """Return the transport that a device's settings ask for. The default backend without options
    asks for none, so that no emulated NIC is opened."""
    return {transport_of(verbs, options)} if options or verbs != "emulator" else set()


def transports_for(gid: bytes) -> tuple[str, ...]:
    """Return the transports that can connect with an endpoint."""
    for name, row in TRANSPORT_TABLE.items():
        if row.gid_prefix and gid.startswith(row.gid_prefix):
            return (name,)
    return ROCE


def binding_option(verbs: str, options: Mapping[str, object]) -> str:
    """Return the setting that rules out all transports but the device's own; empty if none does.

    A named link, faults, a capture and a switch are never bypassed.
    """
    if verbs == "emulator":
        return next((name for name in _BINDING_OPTIONS if options.get(name)), "")
    return "" if transport_of(verbs, options) == RDMA else "verbs"


def require_unbound(names: Iterable[str], verbs: str, options: Mapping[str, object]) -> None:
    """Raise ``ConfigError`` if a setting ``transports`` would bypass a binding option."""
    own = transport_of(verbs, options)
    if (option := binding_option(verbs, options)) and set(names) - {own}:
        raise ConfigError(f"transports: {option} is set, which allows only {own}; remove one")


def memory_domain() -> str:
    """Name this machine, network namespace and user. Processes with the same name can share
    memory without a folder. It is empty if Linux does not tell."""
    try:
        boot = linux_boot_id()
        return boot and f"{boot}/{os.stat('/proc/thread-self/ns/net').st_ino}/{os.geteuid()}"
    except OSError:
        return ""


def traffic_class_setting() -> Any:
    """Declare the option ``traffic_class``, which every backend has."""
    return setting(
        0,
        "IP traffic class (TOS byte) of this end's packets: the DSCP times 4, such as 104 for DSCP "
        "26. The NIC decides the two lowest bits (ECN).",
        rule="Give the agent the class that the switches keep lossless; hosts take it by default.",
        minimum=0,
        maximum=255,
    )
