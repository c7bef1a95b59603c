"""The transports of blocks. The control plane names them, so this module imports no numpy."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from kvlane.errors import ConfigError
from kvlane.transport.verbs.endpoint import PortAddress

SHM = "shm"
RDMA = "rdma"
TCP = "tcp"
UDP = "udp"
TRANSPORTS = (SHM, RDMA, TCP, UDP)
"""In the order of preference. ``udp`` is the emulated NIC's RoCEv2, also on the raw link."""
ROCE = (RDMA, UDP)
"""These two send the same packets, so one end may use either."""

SHM_GID_PREFIX = bytes.fromhex("fd6b766c616e6500")
TCP_GID_PREFIX = bytes.fromhex("fd6b766c616e6501")
"""Unique local prefixes (RFC 4193), by which an endpoint shows its transport."""

_BINDING_OPTIONS = ("link", "faults", "pcap", "trace", "switch", "congestion_bps")


class TransportOffer(NamedTuple):
    """A transport of an agent; the fields of the message of that name."""

    name: str
    ports: int = 1
    memory_domain: str = ""
    socket: str = ""
    addresses: tuple[PortAddress, ...] = ()


def require_known(names: Iterable[str]) -> None:
    """Raise ``ConfigError`` for a name that is no transport."""
    for name in names:
        if name not in TRANSPORTS:
            raise ConfigError(
                f"transports: {name!r} is no transport; write some of {', '.join(TRANSPORTS)}"
            )


def transport_of(verbs: str, options: Mapping[str, object]) -> str:
    """Return the transport of a backend's device."""
    if verbs == TCP:
        return TCP
    if options.get("link") == "pcie":
        return SHM
    return RDMA if verbs in ("ibverbs", "pyverbs") else UDP


def transports_for(gid: bytes) -> tuple[str, ...]:
    """Return the transports that can connect with an endpoint."""
    if gid.startswith(SHM_GID_PREFIX):
        return (SHM,)
    return (TCP,) if gid.startswith(TCP_GID_PREFIX) else ROCE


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
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot}/{os.stat('/proc/thread-self/ns/net').st_ino}/{os.geteuid()}"
    except OSError:
        return ""
