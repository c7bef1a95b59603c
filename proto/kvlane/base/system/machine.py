"""The identity of this machine, and its description for reports."""

from __future__ import annotations

import mmap
import platform
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from kvlane.base.system.processors import text_of, usable_processors

_IBVERBS = "libibverbs.so.1.*.*"
"""Its name ends with the ABI's version and then rdma-core's."""


def linux_boot_id() -> str:
    """Return the id that Linux draws at each boot, and shows to all containers; empty if hidden."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def processor_model() -> str:
    """Name the processor; Linux on Arm tells only its architecture."""
    model = re.search(r"^model name\s*: (.+)", text_of(Path("/proc/cpuinfo")), re.MULTILINE)
    return model[1] if model else platform.machine()


def machine_facts(root: Path = Path("/")) -> dict[str, Any]:
    """Describe the processor, Linux, the page size, rdma-core and the RDMA cards."""
    libraries = [*root.glob(f"usr/lib*/{_IBVERBS}"), *root.glob(f"usr/lib/*/{_IBVERBS}")]
    described = {
        card.name: {
            "part_number": _part_number(card / "device"),
            "board_id": text_of(card / "board_id"),
            "firmware": text_of(card / "fw_ver"),
            "link_speeds": {port.name: text_of(port / "rate") for port in card.glob("ports/*")},
        }
        for card in sorted(root.glob("sys/class/infiniband/*"))
    }
    return {
        "processor": processor_model(),
        "processors": usable_processors(),
        "linux": platform.release(),
        "page_bytes": mmap.PAGESIZE,
        "rdma_core": sorted({each.name.split(".", 4)[-1] for each in libraries}),
        "cards": described,
    }


def _part_number(device: Path) -> str:
    """Read PCI's vital product data, which a scalable function's parent has. Only root may."""
    for folder in (device := device.resolve()), device.parent:
        with suppress(OSError):
            data = (folder / "vpd").read_bytes()
            at = 6 + int.from_bytes(data[1:3], "little")  # behind the name and the fields' header
            while len(field := data[at : at + 3]) == 3:
                at += 3 + field[2]
                if field[:2] == b"PN":
                    return data[at - field[2] : at].decode(errors="replace").strip()
    return ""
