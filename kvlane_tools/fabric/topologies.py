"""The topologies of a scenario, each as pairs of names. A name that begins with h is a host."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product

from emulator.fabric.network import Cable
from kvlane.errors import ConfigError
from kvlane.limits import MAX_FABRIC_CABLES, MAX_FABRIC_HOSTS, MAX_FABRIC_SWITCHES
from kvlane.settings.config import setting

Pairs = Iterator[tuple[str, str]]


def is_host(name: str) -> bool:
    """Return whether a node is a host."""
    return name.startswith("h")


def require_at_most(count: int, most: int, what: str) -> None:
    """Raise ``ConfigError`` if a scenario has too many of something."""
    if count > most:
        raise ConfigError(f"it has more than {most:,} {what}; make it smaller")


def require_node(name: str) -> None:
    """Raise ``ConfigError`` unless a text can name a node."""
    if not re.fullmatch(r"[a-z][a-z0-9_]{0,31}", name):
        raise ConfigError(f"{name[:40]!r} is no name; write up to 32 small letters, digits and _")


@dataclass(frozen=True, slots=True, kw_only=True)
class CableSettings:
    """Every link, unless it has its own values."""

    gbps: float = setting(100.0, "Rate.", unit="Gb/s", minimum=0.001, maximum=3200)
    delay_ns: int = setting(1000, "Delay, one way.", unit="nanoseconds", minimum=0, maximum=10**6)

    def between(self, a: str, b: str) -> Cable:
        """Return such a link."""
        return Cable(a, b, round(self.gbps * 1e9), self.delay_ns)


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedCable(CableSettings):
    """One entry of `links`, which may also have gbps and delay_ns."""

    a: str = setting(
        "", "A node: up to 32 small letters, digits and _. Hosts begin with h.", check=require_node
    )
    b: str = setting("", "The node at the other end.", check=require_node)

    def validate(self) -> None:
        """Raise ``ConfigError`` unless it joins a switch to another node."""
        if not (self.a and self.b) or self.a == self.b:
            raise ConfigError("a link joins two nodes; name them as a and b")
        if is_host(self.a) and is_host(self.b):
            raise ConfigError(f"{self.a} and {self.b} begin with h, so both are hosts; rename one")


@dataclass(frozen=True, slots=True)
class SingleSwitch:
    """The switch s0, with the hosts h0, h1 and so on."""

    hosts: int = setting(2, "Number of hosts.", minimum=2, maximum=MAX_FABRIC_HOSTS)

    def pairs(self) -> Pairs:
        """Yield the links."""
        return ((f"h{n}", "s0") for n in range(self.hosts))


@dataclass(frozen=True, slots=True)
class LeafSpine:
    """Each of leaf0, leaf1 and so on has its hosts, and a link to each of spine0 and so on."""

    leaves: int = setting(2, "Number of leaves.", minimum=1, maximum=MAX_FABRIC_SWITCHES)
    spines: int = setting(2, "Number of spines.", minimum=1, maximum=MAX_FABRIC_SWITCHES)
    hosts_per_leaf: int = setting(2, "Hosts of each leaf.", minimum=1, maximum=MAX_FABRIC_HOSTS)

    def pairs(self) -> Pairs:
        """Yield the links."""
        for n in range(self.leaves * self.hosts_per_leaf):
            yield f"h{n}", f"leaf{n // self.hosts_per_leaf}"
        for leaf, spine in product(range(self.leaves), range(self.spines)):
            yield f"leaf{leaf}", f"spine{spine}"


@dataclass(frozen=True, slots=True)
class FatTree:
    """Three levels of switches, edge0, agg0 and core0 and so on, with k cubed by 4 hosts."""

    k: int = setting(4, "Ports of each switch; an even number.", minimum=2, maximum=20)

    def validate(self) -> None:
        """Raise ``ConfigError`` for an odd ``k``."""
        if self.k % 2:
            raise ConfigError(f"k: {self.k} is odd; write an even number")

    def pairs(self) -> Pairs:
        """Yield the links (Al-Fares et al., SIGCOMM 2008)."""
        half = self.k // 2
        for n in range(self.k * half * half):
            yield f"h{n}", f"edge{n // half}"
        for pod, a, b in product(range(self.k), range(half), range(half)):
            yield f"edge{pod * half + a}", f"agg{pod * half + b}"
            yield f"agg{pod * half + a}", f"core{a * half + b}"


TOPOLOGIES: dict[str, type[SingleSwitch | LeafSpine | FatTree]] = {
    "single": SingleSwitch,
    "leaf_spine": LeafSpine,
    "fat_tree": FatTree,
}


def hosts_of(cables: Sequence[Cable]) -> list[str]:
    """Return the hosts in the order of their links, or raise ``ConfigError``."""
    ends = dict.fromkeys(name for cable in cables for name in cable[:2])
    hosts = list(filter(is_host, ends))
    require_at_most(len(hosts), MAX_FABRIC_HOSTS, "hosts")
    require_at_most(len(ends) - len(hosts), MAX_FABRIC_SWITCHES, "switches")
    require_at_most(len(cables), MAX_FABRIC_CABLES, "links")
    if len(hosts) < 2:
        raise ConfigError("it has fewer than two hosts; their names begin with h")
    return hosts
