"""Checks of RDMA devices and their network: ports, GIDs, MTU, PFC and ECN."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator
from ctypes.util import find_library
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from shlex import quote
from typing import Any

from dpu_agent.runtime.devices import device_of
from kvlane.base.settings.config import load_mapping
from kvlane.base.system.processors import text_of
from kvlane.transport.verbs.backends import options_type
from kvlane.transport.verbs.transports import RDMA
from kvlane_tools.diagnosis.findings import NOTE, PROBLEM, WARNING, ExaminedMachine, Finding, judged

_FULL_MTU_BYTES = 4200
"""An interface's MTU that takes 4096 bytes of payload with all headers."""


def device_options(machine: ExaminedMachine) -> Any:
    """Return the agent's options for RDMA devices, or the defaults if it uses none."""
    given = device_of(machine.config, RDMA)[1] if machine.uses_hardware else {}
    return load_mapping(options_type("ibverbs"), given, "device.options")


def check_rdma(machine: ExaminedMachine) -> Iterator[Finding]:
    """Check the ports that the agent would open."""
    needed = PROBLEM if machine.uses_hardware else NOTE
    options = device_options(machine)
    folders = {each.name: each for each in sorted(machine.root.glob("sys/class/infiniband/*"))}
    named = options.each_port()
    remedy = "load the NIC's driver, and name a listed device in device.options.device"
    if not machine.uses_hardware:
        remedy = "the emulated NIC needs none"
    are_there = bool(folders) and all(each.device in folders for each in named)
    found = ", ".join(folders) or "none"
    if missing := [each.device for each in named if each.device not in folders]:
        found += f", but not {', '.join(missing)}"
    yield judged(are_there, needed, "RDMA devices", found, remedy)
    if machine.uses_hardware:
        has = bool(find_library("ibverbs"))
        has |= machine.config.device.verbs == "pyverbs" and find_spec("pyverbs") is not None
        remedy = "apt install libibverbs1 ibverbs-providers, or dnf install libibverbs"
        yield judged(has, PROBLEM, "libibverbs", "installed" if has else "missing", remedy)
    if not are_there:
        return
    unnamed = (folder / "ports" / str(options.port) for folder in folders.values())
    ports = [folders[each.device] / "ports" / str(each.port) for each in named]
    for port in ports or [max(unnamed, key=partial(_fitness, options))]:
        found = f"{port.parents[1].name}/{port.name} is {text_of(port / 'state')[3:] or 'missing'}"
        link = "the subnet manager (`sminfo`)" if _is_infiniband(port) else "`ip link`"
        remedy = f"check the cable and {link}" if port.exists() else "name a port of `rdma link`"
        yield judged(_is_active(port), needed, "port", found, remedy)
        if _is_infiniband(port):
            yield _check_partition(port, options, needed)
        else:
            yield from _check_gids(machine, port, options, needed)


def _is_active(port: Path) -> bool:
    return text_of(port / "state").endswith("ACTIVE")


def _is_infiniband(port: Path) -> bool:
    return text_of(port / "link_layer") == "InfiniBand"


def _fitness(options: Any, port: Path) -> tuple[bool, ...]:
    """The agent takes the first of the fittest ports, as ``choose_port`` ranks them."""
    addresses = _roce_v2_gids(port, str(options.gid_index)).values()
    return (
        _is_active(port) and (_is_infiniband(port) or bool(addresses)),
        options.near_address in addresses,
        not _is_infiniband(port),
        any(each.ipv4_mapped or not each.is_link_local for each in addresses),
    )


def _check_partition(port: Path, options: Any, needed: str) -> Finding:
    pkey = text_of(port / "pkeys" / str(options.pkey_index))
    found = (
        f"LID {text_of(port / 'lid') or 'unknown'}, P_Key {pkey or 'missing'} in row "
        f"{options.pkey_index}, service level {options.service_level}"
    )
    remedy = "set device.options.pkey_index to the partition's row in the port's pkeys in sysfs"
    # The highest bit only tells full members from limited ones.
    return judged(pkey not in ("", "0x0000", "0x8000"), needed, "InfiniBand", found, remedy)


def _roce_v2_gids(port: Path, wanted: str) -> dict[str, ipaddress.IPv6Address]:
    return {
        path.name: ipaddress.IPv6Address(text_of(path) or "::")
        for path in sorted(port.glob(f"gids/{wanted if wanted.isdecimal() else '*'}"))
        if text_of(port / "gid_attrs/types" / path.name) == "RoCE v2"
    }


def _check_gids(
    machine: ExaminedMachine, port: Path, options: Any, needed: str
) -> Iterator[Finding]:
    gids = _roce_v2_gids(port, str(options.gid_index))
    remedy = "give the port's interface an IP address, and leave gid_index at auto"
    if not gids:
        yield Finding(needed, "GID", "no GID of type RoCE v2", remedy)
        return
    index = min(gids, key=lambda at: (not gids[at].ipv4_mapped, gids[at].is_link_local, int(at)))
    gid, interface = gids[index], text_of(port / "gid_attrs/ndevs" / index)
    found = f"index {index} is {gid.ipv4_mapped or gid} on {interface}"
    yield judged(not gid.is_link_local, WARNING, "GID", found, remedy)
    yield from _check_interface(machine, interface, options.traffic_class)


def _priority_of(machine: ExaminedMachine, name: str, traffic_class: int) -> str:
    """Return the priority of the agent's packets: by the NIC's map, or else by the top bits."""
    entries = machine.ask("dcb", "-N", "app", "show", "dev", name, "dscp-prio")
    of_dscp: dict[str, str] = dict(re.findall(r"(\d+):(\d)\b", entries))
    return of_dscp.get(str(traffic_class >> 2), str(traffic_class >> 5))


def _check_interface(machine: ExaminedMachine, name: str, traffic_class: int) -> Iterator[Finding]:
    priority = _priority_of(machine, name, traffic_class)
    folder = machine.root / "sys/class/net" / name
    mtu_bytes = int(text_of(folder / "mtu") or 0)
    remedy = f"ip link set {quote(name)} mtu {_FULL_MTU_BYTES}, also on the hosts and switches"
    yield judged(mtu_bytes >= _FULL_MTU_BYTES, WARNING, "MTU", f"{mtu_bytes} on {name}", remedy)
    if pfc := machine.ask("dcb", "pfc", "show", "dev", name, "prio-pfc"):
        paused = re.findall(r"(\d):on", pfc)
        found = f"on for priorities: {', '.join(paused) or 'none'}; the agent uses {priority}"
        remedy = f"for a lossless network: dcb pfc set dev {quote(name)} prio-pfc {priority}:on"
        if paused:
            remedy = f"set device.options.traffic_class to a paused priority's; or, {remedy}"
        yield judged(priority in paused, WARNING, "PFC", found, remedy)
    else:
        yield Finding(NOTE, "PFC", f"unknown on {name}", "run `dcb pfc show dev` on the uplink")
    if switches := sorted(folder.glob(f"ecn/roce_[nr]p/enable/{priority}")):
        off = [quote(f"/{p.relative_to(machine.root)}") for p in switches if text_of(p) != "1"]
        yield judged(
            not off, WARNING, "ECN", "off" if off else "on", f"echo 1 | tee {' '.join(off)}"
        )
    else:
        yield Finding(NOTE, "ECN", f"unknown on {name}", "check the uplink with the vendor's tools")
