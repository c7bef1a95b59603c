"""The machine's inventory, from sysfs. PCI vendors and products are numbers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from dpu_agent.base.memory_left import numbers_in
from kvlane.base.system.processors import text_of
from kvlane.opi.v1.inventory_pb2 import Inventory

_SMBIOS = {
    "bios": {name: f"bios_{name}" for name in ("vendor", "version", "date")},
    "system": {
        **{name: f"product_{name}" for name in ("family", "name", "uuid", "sku", "version")},
        "vendor": "sys_vendor",
        "serial_number": "product_serial",
    },
    "baseboard": {
        **{name: f"board_{name}" for name in ("asset_tag", "vendor", "version")},
        "product": "board_name",
        "serial_number": "board_serial",
    },
    "chassis": {
        **{name: f"chassis_{name}" for name in ("asset_tag", "type", "vendor", "version")},
        "serial_number": "chassis_serial",
    },
}
"""The file in /sys/class/dmi/id for each field."""


def read_inventory(root: Path = Path("/")) -> Inventory:
    """Describe the machine whose /sys and /proc lie in ``root``."""
    parts: dict[str, Any] = {
        part: {name: text_of(root / "sys/class/dmi/id" / file) for name, file in files.items()}
        for part, files in _SMBIOS.items()
    }
    threads = [*root.glob("sys/devices/system/cpu/cpu*/topology/thread_siblings_list")]
    usable_bytes = numbers_in(root / "proc/meminfo").get("MemTotal", 0)
    memory = root / "sys/devices/system/memory"
    bank_bytes = int(text_of(memory / "block_size_bytes") or "0", 16)
    physical_bytes = max(bank_bytes * len([*memory.glob("memory[0-9]*")]), usable_bytes)
    return Inventory(
        processor={"total_cores": len(set(map(text_of, threads))), "total_threads": len(threads)},
        memory={"total_physical_bytes": physical_bytes, "total_usable_bytes": usable_bytes},
        pci=map(_pci_device, sorted(root.glob("sys/bus/pci/devices/*"))),
        **parts,
    )


def _pci_device(folder: Path) -> dict[str, str]:
    driver, kind = folder / "driver", text_of(folder / "class").removeprefix("0x")
    return {
        "address": folder.name,
        "driver": driver.resolve().name if driver.is_symlink() else "",
        "vendor": text_of(folder / "vendor"),
        "product": text_of(folder / "device"),
        "revision": text_of(folder / "revision"),
        "subsystem": text_of(folder / "subsystem_device"),
        "class": kind[:2],
        "subclass": kind[2:4],
    }
