"""The verbs backends, looked up by name so that agent and driver import no NIC."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any, Protocol, cast

from kvlane.errors import ConfigError
from kvlane.transport.verbs.endpoint import PortAddress
from kvlane.transport.verbs.health import WatchedDevice
from kvlane.transport.verbs.listening import Listener
from kvlane.transport.verbs.protocols import Device
from kvlane.transport.verbs.transports import RDMA, TRANSPORT_TABLE, UDP, Protection

BACKENDS: dict[str, str] = {
    "emulator": "emulator.backend",
    "ibverbs": "kvlane.transport.hardware.ibverbs_backend",
    "pyverbs": "kvlane.transport.hardware.backend",
    "shm": "kvlane.transport.shm.backend",
    "tcp": "kvlane.transport.tcp.backend",
}
"""The module that implements each backend."""
HARDWARE_BACKENDS = ("ibverbs", "pyverbs")
"""The backends for RDMA devices. They differ only in the library that sets a device up."""


class Backend(Protocol):
    """The top-level names of a backend module."""

    options_type: type
    """The dataclass of settings that ``open_device`` reads options into."""

    def open_device(self, options: Mapping[str, object]) -> Device:
        """Open the NIC that ``options`` describe; ``ConfigError`` names what is wrong in them."""

    def open_ports(self, options: Mapping[str, object], count: int) -> Sequence[Device]:
        """Open ``count`` devices, one per thread: fewer if fewer exist, and more if the options
        name more ports."""

    def open_listener(self, options: Mapping[str, object], host: str, port: int) -> Listener:
        """Open a device and listen at an IP address; port 0 takes a free one."""


def open_device(backend: str, options: Mapping[str, object]) -> Device:
    """Open a device of the named backend."""
    return _find(backend).open_device(options)


def open_ports(backend: str, options: Mapping[str, object], count: int) -> Sequence[Device]:
    """Open ``count`` devices of the named backend, or as many as it has of the kind."""
    return _find(backend).open_ports(options, count)


def open_agent_ports(
    backend: str, options: Mapping[str, object], count: int, *, fails_over: bool = False
) -> Sequence[Device]:
    """Like ``open_ports``, but RDMA ports that are not usable yet are waited for. With
    ``fails_over`` the devices share one RDMA port at a time."""
    if backend not in HARDWARE_BACKENDS:
        return open_ports(backend, options, count)
    hardware: Any = _find(backend)
    return list(hardware.open_ports(options, count, waits=True, fails_over=fails_over))


def ranked_options(
    backend: str, options: Mapping[str, object], peers: Sequence[PortAddress]
) -> list[Mapping[str, object]]:
    """Return the options of each device through which a host should try to reach ``peers``. If
    there is none, the given ones stand, and opening them tells the reason."""
    if backend not in HARDWARE_BACKENDS:
        return [options]
    hardware: Any = _find(backend)
    return list(hardware.ranked_options(options, peers)) or [options]


def open_listener(backend: str, options: Mapping[str, object], host: str, port: int) -> Listener:
    """Open a listener with a device of the named backend, or raise ``ConfigError``."""
    return _find(backend).open_listener(options, host, port)


def options_type(backend: str) -> type:
    """The settings that a device of the named backend takes, to show or check them."""
    return _find(backend).options_type


def protection_of(device: object) -> Protection:
    """Say how a device treats ``QpOptions.protected``. A ``psp`` or ``tls`` device encrypts, a
    ``local`` one has no wire and ignores it, and the others raise ``VerbsError``."""
    return cast(Protection, getattr(device, "protection", "none"))


def transport_of_device(device: object) -> str:
    """Return the name of an open device's transport."""
    for name, row in TRANSPORT_TABLE.items():
        if row.protection == protection_of(device) != "none":
            return name
    return RDMA if isinstance(device, WatchedDevice) else UDP


def _find(backend: str) -> Backend:
    if backend not in BACKENDS:
        raise ConfigError(f"verbs: {backend!r} is unknown; one of {', '.join(sorted(BACKENDS))}")
    return cast(Backend, import_module(BACKENDS[backend]))
