"""The section ``nvmeof`` of the agent's settings."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from typing import NamedTuple

from kvlane.base.settings.config import parse_endpoint, setting
from kvlane.base.text.shown_values import shown
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

MAX_LISTENERS, MAX_NQN_BYTES = 8, 223
MAX_NVME_KEY_BYTES = 16
MAX_NAMESPACES = 1024
"""The highest namespace id too; one Identify lists so many."""
TCP, RDMA = "tcp", "rdma"
ANY_HOST = "any"
CMX = "cmx"
DEFAULT_NQN = "nqn.2026-12.local.kvlane:kv"
DISCOVERY_NQN = "nqn.2014-08.org.nvmexpress.discovery"


class PortAddress(NamedTuple):
    """One address of the target."""

    transport: str
    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.transport}://{host}:{self.port}"


def parse_port(url: str) -> PortAddress:
    """Parse ``tcp://IP:PORT`` or ``rdma://IP:PORT``, or raise ``ConfigError``."""
    transport, _, endpoint = url.partition("://")
    try:
        host, port = parse_endpoint(endpoint)
        if transport in (TCP, RDMA):
            return PortAddress(transport, str(ip_address(host)), port)
    except (ConfigError, ValueError):
        pass
    raise ConfigError(f"{shown(url)} is no NVMe address; write tcp://IP:PORT or rdma://IP:PORT")


def is_nqn(text: str) -> bool:
    """Return whether a text is an NVMe qualified name (Base 4.5)."""
    is_formed = text.isprintable() and re.fullmatch(r"nqn\.\S+", text)
    return bool(is_formed) and len(text.encode()) <= MAX_NQN_BYTES


def _check_nqn(text: str) -> None:
    if not is_nqn(text) or text == DISCOVERY_NQN:
        raise ConfigError(
            f"{shown(text)} is no NQN of a host or subsystem; write one of up to {MAX_NQN_BYTES} "
            f"bytes, such as {DEFAULT_NQN}"
        )


@dataclass(frozen=True, slots=True)
class NvmeNamespaceConfig:
    """One NVMe namespace."""

    id: int = setting(1, "The namespace's id, NSID.", minimum=1, maximum=MAX_NAMESPACES)
    hosts: tuple[str, ...] = setting(
        (),
        f"The NQNs of the hosts that may use it, or {ANY_HOST}.",
        check=lambda text: None if text == ANY_HOST else _check_nqn(text),
    )
    persistent: bool = setting(False, "Whether a Store ends only when its value is in the files.")

    def admits(self, host_nqn: str) -> bool:
        """Return whether a host may use the namespace."""
        return host_nqn in self.hosts or ANY_HOST in self.hosts

    def validate(self) -> None:
        """Raise ``ConfigError`` if no host may use the namespace."""
        if not self.hosts:
            raise ConfigError(f"hosts is empty; list the hosts' NQNs, or write {ANY_HOST}")


@dataclass(frozen=True, slots=True)
class NvmeofConfig:
    """The NVMe over Fabrics target with the Key Value command set."""

    listen: tuple[str, ...] = setting(
        (),
        "Addresses of the target, such as tcp://127.0.0.1:4420 or rdma://10.0.0.1:4420; empty "
        "turns it off, and port 0 picks a free port.",
        rule="These ports are not encrypted.",
        check=parse_port,
    )
    nqn: str = setting(
        DEFAULT_NQN,
        "The subsystem's name.",
        rule="Give each agent its own, if a host connects to several.",
        check=_check_nqn,
    )
    namespaces: Mapping[str, NvmeNamespaceConfig] = setting(
        {}, "NVMe namespaces by their names, which tenants cover; empty gives all hosts `nvme`."
    )
    keys_file: str = setting(
        "", "File with one NQN and its DH-HMAC-CHAP key on each line; with it, hosts authenticate."
    )
    allow_unauthenticated: bool = setting(
        False, "Whether an agent with security.tls_directory opens these ports without keys_file."
    )
    profile: str = setting(
        "full",
        f"The commands and limits; {CMX} has no Delete or List, and values up to 8 MiB.",
        choices=("full", CMX),
    )

    def ports(self) -> list[PortAddress]:
        """Return the parsed addresses."""
        return [parse_port(url) for url in self.listen]

    def listed(self) -> Mapping[str, NvmeNamespaceConfig]:
        """Return the namespaces, or the default one."""
        return self.namespaces or {"nvme": NvmeNamespaceConfig(hosts=(ANY_HOST,))}

    def served(self) -> Mapping[str, NvmeNamespaceConfig]:
        """Return the listed namespaces; none while the target is off."""
        return self.listed() if self.listen else {}

    def validate(self) -> None:
        """Raise ``ConfigError`` for too many addresses, a bad name, or an id in double use."""
        transports = [port.transport for port in self.ports()]
        if len(transports) > MAX_LISTENERS or transports.count(RDMA) > 1:
            raise ConfigError(f"listen has too many addresses; give {MAX_LISTENERS}, one for rdma")
        named: dict[int, str] = {}
        for name, namespace in self.namespaces.items():
            Namespace(name=name)
            if (other := named.setdefault(namespace.id, name)) != name:
                raise ConfigError(
                    f"namespaces {other} and {name} have the id {namespace.id}; give each its own"
                )
