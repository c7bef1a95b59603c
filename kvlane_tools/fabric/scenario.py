"""Reads a scenario's file into links, settings and flows. Each error names its line."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any

import yaml

from emulator.fabric.network import FabricNetwork
from emulator.fabric.settings import SwitchSettings, with_texts
from emulator.fabric.simulation import OFF, SimulatedNicSettings
from kvlane.base.settings.config import load_mapping, setting
from kvlane.base.text.saved_files import UnreadableFileError, cause_of, read_text
from kvlane.base.text.yaml_text import StrictLoader, parse_yaml
from kvlane.errors import ConfigError
from kvlane.limits import MAX_FABRIC_CABLES, MAX_FABRIC_PACKETS, MAX_SCENARIO_BYTES
from kvlane_tools.command_line.overrides import put_setting
from kvlane_tools.fabric.ns3_files import FabricFileError, read_topology
from kvlane_tools.fabric.topologies import (
    MOST_GBPS,
    TOPOLOGIES,
    CableSettings,
    HostNames,
    ListedCable,
    Topology,
)
from kvlane_tools.fabric.traffic import TRAFFIC, FlowFile, FlowTable, KvTraffic, Poisson
from kvlane_tools.replay.workload import Workload

Place = tuple[str | int, ...]
READY = {path.stem: path for path in sorted(Path(__file__).with_name("scenarios").glob("*.yaml"))}
FRAMING_BYTES = 98
"""Ethernet with preamble and gap, IPv4, UDP, BTH, RETH and ICRC."""
_BUFFER_OF_A_FILE, _DSCP_OF_SONIC = "32MiB", 3
"""The first is that of HPCC's and SimAI's configurations."""
_LISTS = ("traffic", "failures", "slow_hosts")
_SECTIONS = ("topology", "link", "switch", "nic", *_LISTS)


@dataclass(frozen=True, slots=True)
class RunSettings:
    """The keys beside the sections."""

    seed: int = setting(0, "Seed of hashes, marks and random traffic.", minimum=0)
    limit_ms: int = setting(
        10_000, "Virtual time at which the run ends.", unit="milliseconds", minimum=1, maximum=10**6
    )


@dataclass(frozen=True, slots=True)
class CableFailure:
    """One entry of `failures`: the links between two nodes lose all frames."""

    a: str = setting("", "A node.")
    b: str = setting("", "Its neighbour.")
    at_us: int = setting(0, "The start.", unit="microseconds", minimum=0, maximum=10**9)
    for_us: int = setting(0, "0 means for good.", unit="microseconds", minimum=0, maximum=10**9)
    reroute_us: int = setting(
        100, "Time until the routes follow.", unit="microseconds", minimum=0, maximum=10**9
    )


@dataclass(frozen=True, slots=True)
class SlowHost:
    """One entry of `slow_hosts`, whose receive buffer fills."""

    host: str = setting("", "The host.")
    gbps: float = setting(
        0.0, "It takes frames at this rate; 0 never.", minimum=0, maximum=MOST_GBPS
    )


@dataclass(frozen=True, slots=True)
class FabricScenario:
    """A scenario that is ready for one run."""

    title: str
    network: FabricNetwork
    nic: SimulatedNicSettings
    flows: FlowTable
    failures: list[CableFailure]
    receive_bps: dict[int, int]
    run: RunSettings
    topology: Topology


class _ScenarioFile:
    def __init__(
        self, where: str, changes: Mapping[str, object], options: Mapping[str, str]
    ) -> None:
        text = scenario_text(where) if where else "{}"
        self._where, self._text = where or "the command line", text
        self._changes, self._options = changes, options
        if not isinstance(document := parse_yaml(text, where), dict):
            raise ConfigError(f"{where}: it is no mapping of sections; see `kvlane fabric show`")
        self.document: dict[Any, Any] = document
        for path, value in changes.items():
            if (section := path.partition(".")[0]) in _LISTS and section != path:
                raise ConfigError(f"--set {path}: {section} is a list; give all of it, in [ ]")
            put_setting(self.document, path, value)

    @contextmanager
    def at(self, *place: str | int) -> Iterator[None]:
        """Give errors their line: that of the key with which they begin, or else of the place."""
        try:
            yield
        except FabricFileError:
            raise
        except ConfigError as error:
            text = str(error).removeprefix(": ")
            place += tuple(re.findall(r"^([^\s:]+)(?::| is an unknown)", text))
            if changed := self._change_behind(".".join(map(str, place)), text):
                option = self._options.get(changed, f"--set {changed}")
                raise ConfigError(f"{option}: {text}") from error
            where = f"line {line}" if (line := self._line(place)) else place[0]
            raise ConfigError(f"{self._where}: {where}: {text}") from error

    def _change_behind(self, path: str, text: str) -> str | None:
        """Return the change that is at, above or below a path, or is its neighbour in an error."""
        for name in self._changes:
            section, _, key = name.rpartition(".")
            is_around = f"{path}.".startswith(f"{name}.") or name.startswith(f"{path}.")
            if is_around or (path.startswith(f"{section}.") and key in re.findall(r"\w+", text)):
                return name
        return None

    def folder_of(self, section: str) -> Path:
        """Return the folder from which a section's paths count."""
        is_changed = any(name.partition(".")[0] == section for name in self._changes)
        return Path() if is_changed else Path(self._where).parent

    def _line(self, place: Place) -> int:
        """Return the line of the innermost key that the file has, or 0."""
        node, line = yaml.compose(self._text, StrictLoader), 0
        for step in place:
            if isinstance(node, yaml.MappingNode):
                key, node = next((p for p in node.value if p[0].value == step), (None, None))
            elif isinstance(node, yaml.SequenceNode) and step in range(len(node.value)):
                key = node = node.value[step]
            else:
                break
            line = key.start_mark.line + 1 if key else line
        return line

    def load[T](self, cls: type[T], value: object, *place: str | int, **usual: object) -> T:
        with self.at(*place):
            if not isinstance(value := {} if value is None else value, dict):
                raise ConfigError("this is no mapping; write NAME: VALUE for each setting")
            return load_mapping(cls, usual | value, "")

    def listed(self, value: object, *place: str) -> list[Any]:
        with self.at(*place):
            if not isinstance(value := [] if value is None else value, list):
                raise ConfigError(f"{place[-1]} is no list; begin each entry with a dash")
        return value

    def kind(self, value: object, kinds: Sequence[str], *place: str | int) -> tuple[str, Any]:
        with self.at(*place):
            if not isinstance(value, dict) or len(value) != 1 or next(iter(value)) not in kinds:
                raise ConfigError(f"{place[0]} needs exactly one of the keys {', '.join(kinds)}")
        return next(iter(value.items()))


def scenario_text(name: str) -> str:
    """Return the text of a file, or else of a ready scenario."""
    path = READY[name] if name in READY and not Path(name).is_file() else Path(name)
    try:
        return read_text(path, MAX_SCENARIO_BYTES)
    except (OSError, UnreadableFileError, ValueError) as error:
        cause = cause_of(error)
        raise ConfigError(f"{name}: {cause}; name a YAML file, or {', '.join(READY)}") from error


def read_scenario(
    name: str,
    changes: Mapping[str, object] | None = None,
    trace: Path | None = None,
    options: Mapping[str, str] | None = None,
) -> FabricScenario:
    """Read and check a scenario, or without a name an empty one.

    ``changes`` are values by dotted path, and ``options`` name those that are not from ``--set``.
    """
    file = _ScenarioFile(name, changes or {}, options or {})
    parts = {section: file.document.pop(section, None) for section in _SECTIONS}
    for key in file.document.keys() - asdict(RunSettings()).keys():
        with file.at(key):
            known = ", ".join([*_SECTIONS, *asdict(RunSettings())])
            raise ConfigError(f"the key {str(key)[:40]!r} is unknown; write one of {known}")
    run = file.load(RunSettings, file.document)
    switch, nic = _equipment(file, parts)
    topology = _topology(file, parts["topology"], file.load(CableSettings, parts["link"], "link"))
    with file.at("topology"):
        topology.validate()
    table = FlowTable(topology, switch, nic.dscp, Random(run.seed))
    table.notes += _unused_settings(parts, switch, topology)
    _add_traffic(file, parts["traffic"], table, Workload(trace, None, run.seed))
    with file.at("switch"):
        sizes = nic.mtu_bytes + FRAMING_BYTES, MAX_FABRIC_PACKETS
        network = FabricNetwork(table.hosts, topology.cables, switch, *sizes, table.rng)
    with file.at("topology"):
        table.choose_ports(network)
    failures, receive_bps = [], dict[int, int]()
    for number, entry in enumerate(file.listed(parts["failures"], "failures")):
        failures.append(failure := file.load(CableFailure, entry, "failures", number))
        with file.at("failures", number):
            if not network.ports_between(failure.a, failure.b):
                ends = f"{failure.a} and {failure.b}"
                raise ConfigError(f"no link joins {ends}; name two neighbours as a and b")
    for number, entry in enumerate(file.listed(parts["slow_hosts"], "slow_hosts")):
        slow = file.load(SlowHost, entry, "slow_hosts", number)
        with file.at("slow_hosts", number):
            ports = network.ports_of[table.hosts[table.host("host", slow.host)]]
            receive_bps |= dict.fromkeys(ports, round(slow.gbps * 1e3) * 10**6)
    title = Path(name or parts["topology"].get("file", "")).stem
    return FabricScenario(title, network, nic, table, failures, receive_bps, run, topology)


def _equipment(
    file: _ScenarioFile, parts: Mapping[str, Any]
) -> tuple[SwitchSettings, SimulatedNicSettings]:
    is_of_a_file = isinstance(parts["topology"], dict) and "file" in parts["topology"]
    usual: dict[str, object] = {"buffer_bytes": _BUFFER_OF_A_FILE} if is_of_a_file else {}
    switch = file.load(SwitchSettings, with_texts(parts["switch"]), "switch", **usual)
    if isinstance(nic := parts["nic"], dict) and isinstance(is_on := nic.get("dcqcn"), bool):
        nic = nic | {"dcqcn": "default" if is_on else OFF}  # YAML's on and off
    usual = {"dscp": _DSCP_OF_SONIC} if switch.profile == "sonic" else {}
    return switch, file.load(SimulatedNicSettings, nic, "nic", **usual)


def _unused_settings(
    parts: Mapping[str, Any], switch: SwitchSettings, topology: Topology
) -> Iterator[str]:
    """Yield a note for each setting that this topology leaves without effect."""
    if parts["link"] and topology.files:
        yield f"the section link is not used, because {topology.files[0]} describes each link"
    rates_bps = {cable.rate_bps for cable in topology.cables}
    for gbps in switch.ecn_by_gbps:
        if round(float(gbps) * 1e9) not in rates_bps:
            yield f"switch.ecn_by_gbps: {gbps} is not used, because no link has that rate"


def _topology(file: _ScenarioFile, section: object, usual: CableSettings) -> Topology:
    names = HostNames()
    if isinstance(section, dict) and section.keys() == {"links", "hosts"}:
        names = file.load(HostNames, {"hosts": section["hosts"]}, "topology")
        section = {"links": section["links"]}
    kind, value = file.kind(section, [*TOPOLOGIES, "links", "file"], "topology")
    place = "topology", kind
    if kind == "file":
        with file.at(*place):
            if not (isinstance(value, str) and value):
                raise ConfigError("it names no file; write file: PATH")
        return read_topology(file.folder_of("topology") / value)
    if kind in TOPOLOGIES:
        topology: Any = file.load(TOPOLOGIES[kind], value, *place)
        cables = [usual.between(*pair) for pair in islice(topology.pairs(), MAX_FABRIC_CABLES + 1)]
        return Topology(names.among(cables), cables)
    entries = enumerate(file.listed(value, *place))
    listed = [file.load(ListedCable, entry, *place, n, **asdict(usual)) for n, entry in entries]
    cables = [each.between(each.a, each.b) for each in listed]
    hosts = dict.fromkeys(names.among(cables))
    for number, (a, b, *_) in enumerate(cables):
        with file.at(*place, number):
            if a in hosts and b in hosts:
                raise ConfigError(
                    f"{a} and {b} match {', '.join(names.hosts)[:80]}, so both are hosts; name the "
                    f"hosts beside links, as hosts: [gpu-*]"
                )
    return Topology(list(hosts), cables)


def _add_traffic(file: _ScenarioFile, section: object, table: FlowTable, source: Workload) -> None:
    for number, entry in enumerate(file.listed(section, "traffic")):
        kind, value = file.kind(entry, [*TRAFFIC], "traffic", number)
        traffic: Any = file.load(TRAFFIC[kind], value, "traffic", number, kind)
        more: tuple[Any, ...] = ()
        if isinstance(traffic, KvTraffic):
            more = (list(Workload(source.trace, traffic.requests, source.seed).requests()),)
        elif isinstance(traffic, FlowFile | Poisson):
            more = (file.folder_of("traffic"),)
        with file.at("traffic", number, kind):
            traffic.add_to(table, *more)
    with file.at("traffic"):
        if not table.rows:
            raise ConfigError(
                f"there is no traffic; pass --flows or --sizes, or list some of "
                f"{', '.join(TRAFFIC)}"
            )
    if source.trace and not any("kv_cache" in entry for entry in file.listed(section, "traffic")):
        raise ConfigError("--trace needs traffic of the kind kv_cache; leave it out")
