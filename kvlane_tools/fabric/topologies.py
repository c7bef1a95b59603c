"""The topologies of a scenario, and the names of their nodes."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import product
from pathlib import Path
from typing import NamedTuple

from emulator.fabric.network import Cable
from kvlane.base.settings.config import setting
from kvlane.errors import ConfigError
from kvlane.limits import MAX_FABRIC_CABLES, MAX_FABRIC_HOSTS, MAX_FABRIC_SWITCHES

Pairs = Iterator[tuple[str, str]]

MOST_GBPS, MOST_DELAY_NS = 14_400, 10**6
USUAL_HOSTS = ("h*",)


def require_at_most(count: int, most: int, what: str) -> None:
    """Raise ``ConfigError`` if a scenario has too many of something."""
    if count > most:
        raise ConfigError(f"it has more than {most:,} {what}; make it smaller")


def require_node(name: str) -> None:
    """Raise ``ConfigError`` unless a text can name a node."""
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_./:-]{0,63}", name):
        raise ConfigError(f"{name[:40]!r} is no name; write up to 64 letters, digits and _ . / : -")


@dataclass(frozen=True, slots=True, kw_only=True)
class CableSettings:
    """Every link, unless it has its own values."""

    gbps: float = setting(100.0, "Rate.", unit="Gb/s", minimum=0.001, maximum=MOST_GBPS)
    delay_ns: int = setting(
        1000, "Delay, one way.", unit="nanoseconds", minimum=0, maximum=MOST_DELAY_NS
    )
    loss: float = setting(0.0, "Part of all frames that it loses.", minimum=0, maximum=1)

    def between(self, a: str, b: str) -> Cable:
        """Return such a link."""
        return Cable(a, b, round(self.gbps * 1e9), self.delay_ns, self.loss)


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedCable(CableSettings):
    """One entry of `links`, with its own values. A host may have several links."""

    a: str = setting("", "A node: up to 64 letters, digits and _ . / : -", check=require_node)
    b: str = setting("", "The node at the other end.", check=require_node)

    def validate(self) -> None:
        """Raise ``ConfigError`` unless it joins two nodes."""
        if not (self.a and self.b) or self.a == self.b:
            raise ConfigError("a link joins two nodes; name them as a and b")


@dataclass(frozen=True, slots=True)
class HostNames:
    """The key beside `links`."""

    hosts: tuple[str, ...] = setting(
        USUAL_HOSTS, "The nodes that are hosts, by name or as gpu-*. All others are switches."
    )

    def among(self, cables: Sequence[Cable]) -> list[str]:
        """Return the hosts in the order of their links."""
        ends = dict.fromkeys(name for cable in cables for name in cable[:2])
        patterns = [each for each in self.hosts if not set("*?[").isdisjoint(each)]
        named = set(self.hosts)
        return [n for n in ends if n in named or any(fnmatchcase(n, each) for each in patterns)]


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


class Topology(NamedTuple):
    """Hosts and links. ``notes`` tell what was ignored in a file."""

    hosts: list[str]
    cables: list[Cable]
    notes: Sequence[str] = ()
    files: Sequence[Path] = ()

    def validate(self) -> None:
        """Raise ``ConfigError`` if it is too small or too large."""
        hosts, ends = set(self.hosts), [name for cable in self.cables for name in cable[:2]]
        require_at_most(len(hosts), MAX_FABRIC_HOSTS, "hosts")
        require_at_most(len(set(ends) - hosts), MAX_FABRIC_SWITCHES, "switches")
        require_at_most(len(self.cables), MAX_FABRIC_CABLES, "links")
        if len(hosts) < 2:
            raise ConfigError(
                "it has fewer than two hosts; name them beside links, as hosts: [gpu-*]"
            )

    def host_rates_bps(self) -> list[int]:
        """Return each host's rate into the fabric, without links such as NVLink beside it."""
        hosts = set(self.hosts)
        joined = {name for c in self.cables if hosts.isdisjoint(c[:2]) for name in c[:2]}
        if not joined:  # the fabric is then the switches with the most hosts
            links = Counter(name for c in self.cables for name in c[:2] if name not in hosts)
            joined = {name for name, count in links.items() if count == max(links.values())}
        total, in_fabric = Counter[str](), Counter[str]()
        for cable in self.cables:
            for node, other in (cable[:2], cable[1::-1]):
                total[node] += cable.rate_bps
                in_fabric[node] += cable.rate_bps * (other in joined)
        return [in_fabric[host] or total[host] for host in self.hosts]
