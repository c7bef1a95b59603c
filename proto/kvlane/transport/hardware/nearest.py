"""The order of RDMA devices by their distance from a GPU, or from this thread's processors.

Traffic that crosses the link between sockets has several times the latency.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from pathlib import Path

from kvlane.base.system.processors import text_of
from kvlane.transport.hardware import sysfs
from kvlane.transport.hardware.options import NEAR_CPU

_log = logging.getLogger(__name__)


def nearest_first(names: Sequence[str], near: str) -> list[str]:
    """Sort devices by the PCI bridges that they share with ``near``, and then by NUMA node.

    GPUs take turns among equally near devices. What sysfs does not tell leaves the order as it is.
    """
    system = sysfs.ROOT.parents[1]
    gpu = None if near == NEAR_CPU else (system / "bus/pci/devices" / near.lower()).resolve()
    if gpu is not None and not gpu.exists():
        _log.warning("near: there is no PCI device %s, so the first usable NIC is taken", near)
    nodes = _own_nodes(system) if gpu is None else {_node_of(gpu)} - {""}

    def distance(name: str) -> tuple[int, bool]:
        nic = (sysfs.ROOT / name / "device").resolve()
        shared = 0 if gpu is None else len(set(_bridges(gpu)) & set(_bridges(nic)))
        return -shared, _node_of(nic) not in nodes

    ordered = sorted(names, key=distance)
    equals = sum(distance(name) == distance(ordered[0]) for name in ordered)
    turn = 0 if gpu is None else _number_of(gpu, system) % equals
    return [*ordered[turn:equals], *ordered[:turn], *ordered[equals:]]


def _bridges(device: Path) -> list[Path]:
    """Return the root complex and the bridges above a device; their names have a colon."""
    return [folder for folder in device.parents if ":" in folder.name]


def _node_of(device: Path) -> str:
    """Return a device's NUMA node, or that of the function above it; empty if it is unknown."""
    nodes = (text_of(folder / "numa_node") for folder in (device, *_bridges(device)))
    return next((node for node in nodes if node.isdecimal()), "")


def _own_nodes(system: Path) -> set[str]:
    processors = (system / f"devices/system/cpu/cpu{each}" for each in os.sched_getaffinity(0))
    return {node.name.removeprefix("node") for cpu in processors for node in cpu.glob("node*")}


def _number_of(gpu: Path, system: Path) -> int:
    """Return a GPU's position among the devices of its model, by PCI address."""

    def model_of(device: Path) -> tuple[str, str]:
        return text_of(device / "vendor"), text_of(device / "device")

    devices = system.glob("bus/pci/devices/*")
    return sum(each.name < gpu.name and model_of(each) == model_of(gpu) for each in devices)
