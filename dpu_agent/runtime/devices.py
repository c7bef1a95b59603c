"""The device of each transport that an agent serves."""

from __future__ import annotations

import fcntl
import socket
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from dpu_agent.config import AgentConfig
from dpu_agent.control.listeners import WILDCARDS
from kvlane.base.settings.config import parse_endpoint
from kvlane.transport.verbs.transports import RDMA, SHM, TCP, UDP, device_for

_LOOPBACK = "127.0.0.1"
_SIOCGIFADDR = 0x8915
_IFREQ_BYTES = 40
_ADDRESS_IN_IFREQ = slice(20, 24)
_MASK_COLUMN = 7


def devices_of(config: AgentConfig) -> list[tuple[str, Mapping[str, object]]]:
    """Return the backend and the options of each transport.

    The first device allocates the memory of the blocks. So a NIC is first, and ``shm`` is last: it
    would fill that memory at once, though no host maps it.
    """
    names = sorted(config.transports(), key=lambda name: (name == SHM, name == TCP))
    return [device_of(config, name) for name in names]


def device_of(config: AgentConfig, name: str) -> tuple[str, Mapping[str, object]]:
    """Return the backend and the options of one transport."""
    verbs, options = device_for(name, config.device.verbs, config.device.options)
    if name == SHM and config.device.shared_directory:
        options["directory"] = config.device.shared_directory
    if verbs == "emulator" and options.get("link", UDP) == UDP:
        options.setdefault("listen", f"{data_address(config.control.listen)}:0")
    is_open = name == RDMA and not (options.get("device") or options.get("near"))
    if is_open and (address := _one_address(config.control.listen)):
        options["near"] = address
    return verbs, options


def _one_address(listen: str) -> str:
    """Return the IP address of ``host:port``; none for a wildcard or an unknown name."""
    with suppress(OSError, UnicodeError):
        address = str(socket.getaddrinfo(*parse_endpoint(listen))[0][4][0])
        return "" if address in WILDCARDS else address
    return ""


def data_address(listen: str) -> str:
    """Return the one IPv4 address that the udp link takes for a control plane's ``host:port``."""
    host, _ = parse_endpoint(listen)
    with suppress(OSError, UnicodeError):
        address = "0.0.0.0" if host == "::" else socket.gethostbyname(host)
        return _address_of_widest_route() if address == "0.0.0.0" else address
    return _LOOPBACK


def _address_of_widest_route() -> str:
    lines = Path("/proc/thread-self/net/route").read_text().splitlines()[1:]
    routes = sorted(map(str.split, lines), key=lambda row: int(row[_MASK_COLUMN], 16).bit_count())
    with socket.socket(type=socket.SOCK_DGRAM) as asked:
        for interface, *_ in routes:
            with suppress(OSError):
                request = interface.encode().ljust(_IFREQ_BYTES, b"\0")
                answer = fcntl.ioctl(asked, _SIOCGIFADDR, request)
                return socket.inet_ntoa(answer[_ADDRESS_IN_IFREQ])
    return _LOOPBACK
